package seglog

import (
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// maxBatchBlocks bounds the payload of a batch, which limits how much a crash can tear and how long a
// write waits for the previous batch.
const maxBatchBlocks = 4 << 20 / block.Size

// stallRetry is how often a writer without a free segment tries again.
const stallRetry = 20 * time.Millisecond

const (
	// scanPart limits how often a large disk is scanned for segments to free or to collect. A scan runs once
	// the number of opens and seals since the last scan reaches 1/scanPart of the number of segments.
	scanPart = 1 << 11
	// scanFree is the number of usable segments below which the scan runs whenever a segment is opened
	// or sealed.
	scanFree = 64
)

// queuedWrite is a queued Write.
type queuedWrite struct {
	r        *Replica
	seq      uint32 // marks its entries until they have a location; see pendingSlot
	flags    uint8  // for its first section
	hasHard  bool
	hasTrunc bool
	hard     HardState
	trunc    EntryID
	entries  []Entry
	prev     uint64     // term of the entry before entries[0]
	next     int        // entries[:next] are already in a batch
	ends     []claimEnd // claims that end once the write is durable
	early    bool       // its truncation was written ahead of its turn
	done     func(error)
}

// releasePayloads releases the payloads of entries [from, to) and returns their total bytes.
func (q *queuedWrite) releasePayloads(from, to int) (bytes int) {
	for i := from; i < to; i++ {
		if p := q.entries[i].Payload; p != nil {
			bytes += p.Len()
			p.Release()
		}
	}
	return bytes
}

// writePart is the piece of a write that is in one batch.
type writePart struct {
	q        *queuedWrite
	from, to int
	final    bool
}

// moveBatch is a set of survivors to write, with their payload.
type moveBatch struct {
	moves   []Move
	next    int    // moves[:next] are already in a batch
	payload []byte // payloads of moves[next:], concatenated and aligned
	// placed, if set, replaces the owner's ApplyMoves. It is set for blocks that did not come from
	// this disk.
	placed func([]Move)
	// done is called on the Loop when all moves are durable and the index knows of them.
	done func(error)
}

// logWriter is the write side of a Log. It turns the writes of all replicas of a disk into rounds: one
// batch, stored by one durable write.
//
// At most one round is in flight. Writes that arrive meanwhile queue up and share the next one, so
// batches grow with the load, and a lone write never waits for a timer. A round has three steps:
//
//	pump    on the loop: picks a stream, and lays out as much of its queue as fits into its segment
//	write   off the loop: computes checksums, writes and syncs. It touches only the round
//	finish  on the loop: records where everything is, answers the writes, and pumps again
//
// There are two streams, each with a segment of its own: fresh for Raft's entries, and survivors for
// blocks that collection moves. They take turns while both have work. A segment begins with a state
// table (L5) and ends with a seal, each a round of its own.
//
// Since rounds never overlap, a crash can tear only the last batch, and each header can state that
// all batches before it are durable. That is how recovery tells rot from a torn write (L2).
//
// Without a free segment the writer stalls, and asks the owner for checkpoints. Only hard states, truncations
// and removals of replicas are still written, in a reserved segment, because nothing else could free room (S7).
type logWriter struct {
	queue    []*queuedWrite
	moves    []*moveBatch
	seq      uint32
	deferred bool
	pumpFn   func() // what pumpLater defers, bound once
	busy     bool   // a round is in flight
	stalled  bool
	since    clock.Instant // when the stall began
	retry    loop.Timer
	roomless bool       // the round failed with NoSpace inside an allocated segment, and will be retried
	again    loop.Timer // the timer of that retry
	turn     int        // the stream that was served last

	rate  float64       // see throttleRate
	pause loop.Timer    // set while new data waits (see throttle)
	due   clock.Instant // until when the data written so far should have lasted

	number         uint64 // of the next batch
	durable        uint64 // highest batch number that was synced
	durablePending bool   // no header states yet that the last batch is durable
	quiet          bool   // nothing was written for notifyDelay
	teller         loop.Timer
	table          uint64 // number of the newest durable state table at a segment's head
	older          uint64 // number of the table before that, in case the newest rots; 0 if unknown
	open           [numStreams]*segment
	voids          []voidRange
	buf            []byte // buffer for header areas
	round          writeRound

	waited clock.Stopwatch // see WriteWait

	closing func(error)
	closed  bool
}

// writeRound is one batch in flight, with everything needed to write it off the loop.
type writeRound struct {
	log       *Log
	seg       *segment
	file      vfs.File
	make      bool // the segment's file must be created first
	header    batchHeader
	area      []byte
	bufs      [][]byte
	crcs      []crcAt
	locations []*entryLocation // of the entries of this batch
	tails     []*payload.Buf   // padded ends of payloads
	parts     []writePart
	move      *moveBatch
	zeros     int64 // zero bytes written after the batch
	began     clock.Instant
	err       error
	work      func()
	done      func()
}

// crcAt is the position in the header area where a payload's CRC belongs.
type crcAt struct {
	at      int
	payload []byte
}

func (l *Log) initWriter() {
	w := &l.w
	w.buf = payload.New(maxHeaderBytes).Bytes()
	w.rate = throttleRate
	w.round.log = l
	w.round.work = w.round.write
	w.round.done = func() { l.finish() }
	w.pumpFn = func() {
		w.deferred = false
		l.pump()
	}
}

// enqueue adds a write. Writes that are queued in the same turn of the loop go to the disk together.
func (l *Log) enqueue(q *queuedWrite) {
	l.w.queue = append(l.w.queue, q)
	l.w.waited.Set(l.loop, true)
	l.pumpLater()
}

func (l *Log) pumpLater() {
	if !l.w.deferred && !l.w.busy {
		l.w.deferred = true
		l.loop.Defer(l.w.pumpFn)
	}
}

// pump starts the next round if there is something to write and nothing is in flight.
func (l *Log) pump() {
	w := &l.w
	if w.busy || w.closed {
		return
	}
	w.waited.Set(l.loop, len(w.queue) > 0)
	if l.err != nil {
		if w.closing != nil && !l.idle.running && !l.gc.running {
			l.closeFiles()
		}
		return
	}
	stream := fresh
	switch {
	case w.mayWrite() && (len(w.moves) == 0 || w.turn != fresh):
	case len(w.moves) > 0:
		stream = survivors
	case (w.closing != nil || w.quiet) && w.durablePending && w.open[fresh] != nil && l.freeBlocks(w.open[fresh]) > 0:
		l.notifyDurable()
		return
	case w.closing != nil && !l.idle.running && !l.gc.running:
		l.closeFiles()
		return
	default:
		return
	}
	if !l.prepare(stream) {
		// The other stream may have room in its open segment.
		stream = l.other(stream)
		if stream < 0 || !l.prepare(stream) {
			l.stall()
			return
		}
	}
	w.turn = stream
	l.zeroBehind()
	l.launch()
}

// notifyDelay is how long the log waits before it writes an empty batch to record that the last batch is
// durable. Any write in the meantime records that at no extra cost.
const notifyDelay = time.Second

// notifyLater makes sure that a header eventually states that the last batch is durable. Otherwise
// rot in that batch would look like a torn write after a later crash (L2).
func (l *Log) notifyLater() {
	w := &l.w
	if !w.durablePending || w.teller != nil {
		return
	}
	number := w.number
	w.teller = l.loop.After(notifyDelay, func() {
		w.teller = nil
		if w.number != number {
			l.notifyLater()
			return
		}
		if _, possible := l.usable(); possible > 0 { // otherwise the room is needed for truncations
			w.quiet = true
			l.pump()
		}
	})
}

// notifyDurable writes an empty batch whose header states that the last one is durable. After a clean
// stop all damage is therefore rot, never a torn write (L2).
func (l *Log) notifyDurable() {
	l.beginBatch(l.w.open[fresh], kindWrites, fresh)
	e := newEncoder(l.w.buf)
	l.endBatch(&e)
	l.launch()
}

func (l *Log) other(stream int) int {
	switch {
	case stream == fresh && len(l.w.moves) > 0:
		return survivors
	case stream == survivors && len(l.w.queue) > 0:
		return fresh
	}
	return -1
}

// prepare builds the next batch of a stream in w.round: a state table if the stream has no segment,
// the stream's own data if it fits, or else a seal. It returns false if there is no segment to
// open.
func (l *Log) prepare(stream int) bool {
	w := &l.w
	s := w.open[stream]
	if s == nil {
		s = l.successor(stream)
		if s == nil && stream == fresh && l.nextUrgent() != nil {
			if s = l.pick(0); s != nil {
				s.reserved = true
			}
		}
		if s == nil {
			return false
		}
		l.beginTable(s, stream)
		return true
	}
	if s.reserved {
		if _, possible := l.usable(); (possible < 2 || l.tableBytes() > maxTableBytes) && l.freeBlocks(s) > 0 {
			return l.layUrgent(s)
		}
		s.reserved = false
	}
	if stream == fresh {
		if l.layWrites(s) {
			return true
		}
	} else if l.layMoves(s) {
		return true
	}
	// Do not seal a segment unless another one can be opened after it. Recovery may need the remaining room to
	// log the recovered state (see Log.cut).
	if l.successor(stream) == nil && (stream != fresh || l.nextUrgent() == nil || l.pick(0) == nil) {
		return false
	}
	l.beginBatch(s, kindSeal, stream)
	e := newEncoder(w.buf)
	l.endBatch(&e)
	return true
}

func (l *Log) stall() {
	w := &l.w
	if w.closing != nil {
		l.abandon()
		return
	}
	if !w.stalled {
		w.stalled, w.since = true, l.loop.Now()
		l.stats.Stalls++
	}
	if l.owner != nil {
		l.owner.NeedSpace()
	}
	l.drop()
	if w.retry == nil {
		w.retry = l.loop.After(stallRetry, func() {
			w.retry = nil
			l.reap()
			l.collect()
			l.pump()
		})
	}
}

// abandon fails all queued writes when the log is closing and has no room for them. As after a crash,
// their data is lost. It returns the error that it gave them.
func (l *Log) abandon() error {
	w := &l.w
	err := block.Errorf(block.Unavailable, "the log of disk %v was closed while it was full", l.sb.Disk)
	queue, moves := w.queue, w.moves
	w.queue, w.moves, w.stalled = nil, nil, false
	for _, q := range queue {
		q.releasePayloads(q.next, len(q.entries))
		q.done(err)
	}
	for _, m := range moves {
		m.done(err)
	}
	l.pumpLater()
	return err
}

// launch sends the round to the disk.
func (l *Log) launch() {
	w := &l.w
	w.busy, w.stalled, w.again = true, false, nil
	l.idle.touched = true
	w.round.began = l.loop.Now()
	l.loop.Do(loop.DiskWrite, w.round.work, w.round.done)
}

// write is the blocking part of a round.
func (r *writeRound) write() {
	if r.file == nil {
		if r.file, r.err = r.log.makeFile(r.header.segment); r.err != nil {
			return
		}
	}
	for _, c := range r.crcs {
		le.PutUint32(r.area[c.at:], block.CRC(c.payload))
	}
	sealHeader(r.area[:r.header.headerBytes])
	r.err = vfs.WriteDurable(r.file, r.bufs, int64(r.header.block)*block.Size)
}

// repeat retries a round after a delay. The round found no room although its segment is fully allocated, so
// the file system has lost space that it had reserved. Nothing of the round was synced or acknowledged (L8).
func (l *Log) repeat() {
	if !l.w.roomless {
		l.w.roomless = true
		l.stats.Stalls++
		l.opt.Log.Warn("the file system has lost room that it had allocated to the log; writes wait until there is some")
	}
	l.w.again = l.loop.After(refusedRetry, l.launch)
}

// finish runs on the loop when the round's work has ended.
func (l *Log) finish() {
	w := &l.w
	r := &w.round
	if r.err != nil && r.file != nil && block.KindOf(r.err) == block.NoSpace && l.err == nil && w.closing == nil {
		l.repeat()
		return
	}
	w.busy, w.roomless = false, false
	for i, t := range r.tails {
		t.Release()
		r.tails[i] = nil
	}
	r.tails = r.tails[:0]
	clear(r.bufs)
	if r.err == nil {
		r.err = l.err // other work has failed meanwhile
	}
	if r.err != nil {
		l.finishFailed()
		return
	}
	s := r.seg
	h := &r.header
	if r.make {
		l.setFile(s, r.file)
	}
	w.durable, s.last, s.next = h.number, h.number, h.next()
	s.written = max(s.written, int64(s.next)*block.Size+r.zeros)
	l.stats.ZeroedBytes += uint64(r.zeros)
	w.durablePending, w.quiet = h.records > 0, false
	l.notifyLater()
	l.stats.Batches++
	l.stats.Latency.Add(l.loop.Now().Sub(r.began))
	l.stats.BatchBlocks += uint64(h.headerBlocks() + h.payloadBlocks)
	switch h.kind {
	case kindTable:
		w.open[h.stream], w.older, w.table = s, w.table, h.number
	case kindSeal:
		w.open[h.stream] = nil
		l.setState(s, sealed)
	case kindWrites:
		l.gc.lastWrite = h.payloadBlocks
		l.throttle(h.payloadBlocks)
		l.finishWrites()
	case kindMoves:
		l.stats.Moves += uint64(h.records)
		l.stats.MoveBlocks += uint64(h.payloadBlocks)
		m := r.move
		r.move = nil
		// Report the moves at once: until the index points at the new blocks, nothing protects their segment.
		tell := l.notify
		if m.placed != nil {
			tell = m.placed
		}
		tell(m.moves[m.next-int(h.records) : m.next])
		if m.next == len(m.moves) {
			w.moves[0] = nil
			w.moves = w.moves[1:]
			m.done(nil)
		}
	}
	if h.kind == kindTable || h.kind == kindSeal {
		s.fresh = false
		l.sinceScan++
		if _, possible := l.usable(); possible < scanFree || l.sinceScan*scanPart >= len(l.segs) {
			l.sinceScan = 0
			l.reap()
			l.gc.check = true
		}
	}
	// Writes that the callbacks queue in this turn share the next batch.
	l.pumpLater()
	l.rest()
	l.collect()
}

// finishWrites completes the writes in a durable batch.
func (l *Log) finishWrites() {
	r := &l.w.round
	l.mu.Lock()
	for _, p := range r.parts {
		rep := p.q.r
		for rep.durable < rep.LastIndex() && rep.slot(rep.durable+1).segment != 0 {
			rep.durable++
		}
	}
	l.mu.Unlock()
	for i, p := range r.parts {
		l.gc.earn(p.q.releasePayloads(p.from, p.to))
		if p.final || p.q.early {
			l.endClaims(p.q.ends)
			p.q.ends = nil
		}
		if p.final {
			p.q.done(nil)
		}
		r.parts[i] = writePart{}
	}
}

// finishFailed ends a failed round. A file that could not be created for lack of room is harmless,
// and so is a lack of room while the log closes. Any other failure is final.
func (l *Log) finishFailed() {
	w := &l.w
	r := &w.round
	if r.make && r.file == nil && block.KindOf(r.err) == block.NoSpace {
		l.mu.Lock()
		l.setState(r.seg, missing)
		r.seg.generation = 0
		l.mu.Unlock()
		l.refusedFile()
		l.stall()
		return
	}
	err := r.err
	parts := r.parts
	r.parts = nil
	m, late := r.move, l.err != nil
	r.move = nil
	if block.KindOf(err) == block.NoSpace && !late {
		w.durablePending = false // there is no room for the batch that notifyDurable would write
		err = l.abandon()
	} else {
		l.fail(err)
		err = l.err
	}
	if late && m != nil {
		m.done(err)
	}
	for _, p := range parts {
		p.q.releasePayloads(p.from, p.to)
		if p.final {
			l.loop.Post(func() { p.q.done(err) })
		}
	}
	l.pumpLater() // a Close may be waiting for this round, if other work had failed before
}
