package seglog

import (
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/queue"
)

// beginBatch numbers a batch and fills in its header.
func (l *Log) beginBatch(s *segment, kind batchKind, stream int) {
	w := &l.w
	r := &w.round
	r.seg, r.file, r.make = s, s.file, s.file == nil
	r.area, r.bufs, r.crcs, r.parts, r.move, r.err = nil, r.bufs[:0], r.crcs[:0], r.parts[:0], nil, nil
	r.zeros = 0
	r.bufs = append(r.bufs, nil) // the header area
	r.header = batchHeader{kind: kind, stream: uint8(stream), cluster: l.sb.Cluster, disk: l.sb.Disk, segment: s.id,
		block: s.next, generation: s.generation, number: w.number, durable: w.durable}
	for i, o := range w.open {
		if o != nil {
			r.header.tails[i] = streamPosition{o.id, o.next}
		}
	}
	w.number++
}

// endBatch finishes the header area.
func (l *Log) endBatch(e *headerEncoder) {
	r := &l.w.round
	r.area = e.finish(&r.header)
	r.bufs[0] = r.area
}

const (
	// zeroedBehind is how many bytes are zeroed after a small batch that goes to never-written space.
	zeroedBehind = 256 << 10
	// smallBatch is the largest batch, in blocks, for which zeroing pays off: the zeros then speed up
	// at least the next 16 syncs.
	smallBatch = 4
)

// zeroBehind extends a small batch with zeros if it goes to space that was never written. The first
// write to allocated space makes a sync take up to twice as long, since the file system has to log
// that the space is now in use. With the zeros, only one sync in many takes that long.
func (l *Log) zeroBehind() {
	r := &l.w.round
	end := int64(r.header.next()) * block.Size
	if l.opt.Zeroed || end <= r.seg.written || r.header.next()-r.header.block > smallBatch {
		return
	}
	if r.zeros = min(zeroedBehind, l.sb.SegmentBytes-end); r.zeros > 0 {
		r.bufs = append(r.bufs, l.zeroes()[:r.zeros])
	}
}

// beginTable builds the state table that opens a segment (L5).
func (l *Log) beginTable(s *segment, stream int) {
	l.mu.Lock()
	l.setState(s, open)
	s.next, s.generation, s.stream = 0, l.w.number, uint8(stream)
	delete(l.kept, s.id)
	l.mu.Unlock()
	l.beginBatch(s, kindTable, stream)
	l.encodeTable()
}

// encodeTable fills a kindTable batch: all replicas, the segments with claims, and the voided batch
// numbers that some segment may still hold.
func (l *Log) encodeTable() {
	w := &l.w
	e := newEncoder(w.buf)
	for _, r := range l.sortedReplicas {
		if !r.laid.exists {
			continue
		}
		e.section(r.laidSection(), 0)
	}
	for _, q := range w.queue { // include replicas whose removal is queued but not yet written
		if r := q.r; r.laid.exists && q.flags&sectionRemove != 0 {
			e.section(r.laidSection(), 0)
		}
	}
	var claimed []segmentUse
	for _, s := range l.inUse() {
		if s.state == sealed || s.state == open {
			claimed = append(claimed, segmentUse{s.id, s.generation})
		}
	}
	e.segments(claimed)
	kept := w.voids[:0]
	for _, v := range w.voids {
		// Keep a voided range only while a segment may still hold one of its batches.
		if s := l.segment(v.segment); s != nil && s.mayHold(v) ||
			v.segment == anySegment && slices.ContainsFunc(l.segs, func(s *segment) bool { return s.mayHold(v) }) {
			kept = append(kept, v)
		}
	}
	w.voids = kept
	e.voids(kept)
	l.endBatch(&e)
}

// tableBytes bounds the size of a state table.
func (l *Log) tableBytes() int {
	const perReplica, perSegment, perVoid = sectionBytes, 2 * 10, 3 * 10
	return fixedBytes + 64 + (len(l.sortedReplicas)+1)*perReplica + (len(l.claimed)+len(l.corrupt)+
		numStreams)*perSegment +
		len(l.w.voids)*perVoid
}

func (l *Log) tableBlocks() uint32 { return blocksOf(l.tableBytes()) }

// maxTableBytes is the size of a state table above which no segment is opened for entries. The
// remaining room is for truncations, which remove claims.
const maxTableBytes = maxHeaderBytes * 7 / 8

// keptFree is how many segments the stream of new data must leave free, because truncations and survivors need
// room before they can free any.
const keptFree = 2

// successor returns the segment in which a stream would continue, or nil.
func (l *Log) successor(stream int) *segment {
	if stream != fresh {
		return l.pick(l.urgent())
	}
	if l.tableBytes() > maxTableBytes {
		return nil
	}
	return l.pick(keptFree)
}

// urgent returns how many free segments collection must leave for urgent writes, such as truncations. That is
// normally one. It is zero if the open segment is already reserved for those writes, or if the current run of
// collection may take the last free segment.
func (l *Log) urgent() int {
	if s := l.w.open[fresh]; l.gc.last || s != nil && s.reserved {
		return 0
	}
	return 1
}

func (l *Log) segmentBlocks() uint32 { return uint32(l.sb.SegmentBytes / block.Size) }

// cutsKept is the number of state tables for which room is kept at the end of an open segment. Each recovery
// writes one (see Log.cut), so up to cutsKept recoveries in a row can succeed on a disk without a free
// segment.
const cutsKept = 3

// freeBlocks returns how many blocks of an open segment are still available for new batches. It
// excludes the space kept at the end of the segment: one block for the seal (the empty batch that ends
// a segment), and enough for cutsKept state tables, since each recovery after a crash writes one.
func (l *Log) freeBlocks(s *segment) uint32 {
	keep := 1 + cutsKept*l.tableBlocks()
	if free := l.segmentBlocks() - s.next; free > keep {
		return free - keep
	}
	return 0
}

// largestBatch returns how many blocks a batch with a single entry may have.
func (l *Log) largestBatch() int64 {
	return int64(l.segmentBlocks()) - 1 - (cutsKept+1)*int64(l.tableBlocks())
}

// layWrites puts as many queued writes as fit into one batch in s. It returns false if not even part
// of the first write fits.
func (l *Log) layWrites(s *segment) bool {
	w := &l.w
	room := l.freeBlocks(s)
	if room == 0 {
		return false
	}
	e := newEncoder(w.buf)
	var blocks uint32
	ord := 0
	begun := false
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(w.queue) > 0 {
		q := w.queue[0]
		n := fitting(q, len(e.area), blocks, room, ord)
		if n < 0 || n == 0 && q.next < len(q.entries) {
			break
		}
		if !begun {
			begun = true
			l.beginBatch(s, kindWrites, fresh)
		}
		p := writePart{q: q, from: q.next, to: q.next + n, final: q.next+n == len(q.entries)}
		l.laySection(&e, &p)
		for i := p.from; i < p.to; i++ {
			l.layEntry(&e, q, i, s, &blocks, ord)
			ord++
		}
		q.next = p.to
		w.round.parts = append(w.round.parts, p)
		if !p.final {
			break
		}
		w.queue = queue.Shift(w.queue)
	}
	if !begun {
		return false
	}
	h := &w.round.header
	h.payloadBlocks = blocks
	l.endBatch(&e)
	l.placePayloads(s)
	return true
}

// fitting returns how many further entries of q fit into a batch that already has the given size,
// or -1 if not even its section fits.
func fitting(q *queuedWrite, area int, blocks, room uint32, ord int) int {
	area += sectionBytes
	if area > maxHeaderBytes || blocksOf(area)+blocks > room {
		return -1
	}
	n := 0
	for _, x := range q.entries[q.next:] {
		area += entryBytes + len(x.Data)
		if x.Payload != nil {
			blocks += blocksOf(x.Payload.Len())
		}
		if area > maxHeaderBytes || blocksOf(area)+blocks > room || blocks > maxBatchBlocks || ord+n == 1<<16-1 {
			break
		}
		n++
	}
	return n
}

// laySection encodes the section for a part. A new hard state is written only with the last part of its
// write, so that it is never durable before its entries (L5).
func (l *Log) laySection(e *headerEncoder, p *writePart) {
	q := p.q
	laid := &q.r.laid
	sec := replicaSection{key: q.r.key}
	if p.from == 0 {
		sec.flags = q.flags
		laid.exists = q.flags&sectionRemove == 0
		if q.hasTrunc && !(q.early && q.trunc.Index < laid.trunc.Index) {
			laid.trunc = q.trunc
			if q.flags&(sectionReset|sectionCreate) != 0 || laid.last.Index < q.trunc.Index {
				laid.last = q.trunc
			}
		}
	}
	sec.prev = laid.last.Term
	if p.to > p.from {
		if p.from == 0 {
			sec.prev = q.prev
		}
		x := &q.entries[p.to-1]
		laid.last = EntryID{x.Index, x.Term}
		sec.first = q.entries[p.from].Index
	}
	if p.final && q.hasHard {
		laid.hard = q.hard
	}
	sec.hard, sec.trunc, sec.last = laid.hard, laid.trunc, laid.last.Index
	e.section(&sec, p.to-p.from)
}

// layEntry encodes entry i of q. It sets entryLocation.payload relative to the end of the header area, whose
// size is not known yet. placePayloads later makes it relative to the segment.
func (l *Log) layEntry(e *headerEncoder, q *queuedWrite, i int, s *segment, blocks *uint32, ord int) {
	x := &q.entries[i]
	n := 0
	if x.Payload != nil {
		n = x.Payload.Len()
	}
	at := e.entry(x, n)
	rel := *blocks
	if n > 0 {
		l.addPayload(at, x.Payload.Bytes())
		*blocks += blocksOf(n)
	}
	l.stats.Entries++
	l.stats.PayloadBytes += uint64(n)
	r := q.r
	place := entryLocation{segment: s.id, bytes: uint32(n), batch: uint16(s.next), ord: uint16(ord),
		payload: uint16(rel)}
	l.claim(s, n)
	if x.Index > r.trunc.Index && x.Index <= r.LastIndex() {
		if sl := r.slot(x.Index); sl.pendingOf(q.seq) {
			*sl = place
			l.w.round.locations = append(l.w.round.locations, sl)
			return
		}
	}
	// The entry was discarded while it was queued. Recovery still needs it until the write that
	// discarded it is durable, so the entry's claim ends with that later write.
	for k := len(l.w.queue) - 1; ; k-- {
		if later := l.w.queue[k]; later.r == r {
			later.ends = appendClaimEnd(later.ends, place)
			return
		}
	}
}

// addPayload appends p to the batch, padded to whole blocks. Only its unaligned end is copied.
func (l *Log) addPayload(at int, p []byte) {
	r := &l.w.round
	r.crcs = append(r.crcs, crcAt{at, p})
	whole := len(p) &^ (block.Size - 1)
	if whole > 0 {
		r.bufs = append(r.bufs, p[:whole])
	}
	if whole < len(p) {
		end := payload.New(block.Size)
		clear(end.Bytes()[copy(end.Bytes(), p[whole:]):])
		r.tails = append(r.tails, end)
		r.bufs = append(r.bufs, end.Bytes())
	}
}

// placePayloads converts the slots' payload blocks to blocks of the segment.
func (l *Log) placePayloads(s *segment) {
	r := &l.w.round
	base := uint16(s.next + r.header.headerBlocks())
	for i, sl := range r.locations {
		sl.payload += base
		r.locations[i] = nil
	}
	r.locations = r.locations[:0]
}

// layMoves puts as many survivors of the first queued moveBatch as fit into one batch in s.
func (l *Log) layMoves(s *segment) bool {
	w := &l.w
	m := w.moves[0]
	room := l.freeBlocks(s)
	area, n := fixedBytes, 0
	var blocks uint32
	for _, x := range m.moves[m.next:] {
		area += moveBytes + 4*len(x.CRCs)
		if blocksOf(area)+blocks+uint32(len(x.CRCs)) > room {
			break
		}
		blocks += uint32(len(x.CRCs))
		n++
	}
	if n == 0 {
		return false
	}
	l.beginBatch(s, kindMoves, survivors)
	e := newEncoder(w.buf)
	part := m.moves[m.next : m.next+n]
	for i := range part {
		from := part[i].From
		if m.placed != nil { // only the caller knows whether From still holds these blocks
			from = Location{}
		}
		e.move(&part[i].Record, from)
	}
	r := &w.round
	r.header.payloadBlocks = blocks
	l.endBatch(&e)
	at := s.next + r.header.headerBlocks()
	for i := range part {
		part[i].To = Location{s.id, uint16(at)}
		at += uint32(len(part[i].CRCs))
	}
	bytes := int(blocks) * block.Size
	r.bufs = append(r.bufs, m.payload[:bytes])
	m.payload = m.payload[bytes:]
	m.next += n
	r.move = m
	return true
}
