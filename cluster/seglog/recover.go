package seglog

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"path"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// voidSkip is how many batch numbers a recovery skips: more than can have been in flight at a
// crash.
const voidSkip = 64

// maxVoidSegments bounds how many segments a recovery lists individually as possible holders of
// voided batches. State tables repeat the list until every listed segment has been reused.
const maxVoidSegments = 64

// minSegments is the minimum for a log: one open segment per stream, their successors, and room to
// collect.
const minSegments = 8

// logRecovery rebuilds the state of a log from its segments.
//
// It starts from the newest state table at the head of a segment. The table holds the state of
// every replica and lists the segments with claims. Recovery reads those segments, and the ones
// that were open, from header to header in batch order. Batches older than the table only add
// entries; newer ones change the state.
//
// At most one batch was in flight at the crash: the one after the last valid batch. The batches of a segment
// form a chain, in which each header leads to the next. If a chain breaks before the position that its stream
// is known to have reached, the cause is rot. A break at that position is a torn write or simply the end of
// the log (L2).
type logRecovery struct {
	l     *Log
	heads map[SegmentID]batchHeader // valid batches at block 0
	table decodedBatch              // the newest state table at a head
	voids []voidRange
	reps  map[ReplicaKey]*rebuiltLog

	durable uint64      // the highest batch number that any header states as synced
	last    batchHeader // the newest valid batch
	rots    []corruptBatches
	foreign error // a batch in an unknown format was found; the log must not be written
	// keptBytes is the size of Log.kept.
	keptBytes int
	scans     []*segmentScan
	moved     []recoveredMove
}

// segmentScan is the result of reading one segment.
type segmentScan struct {
	seg    *segment
	stream uint8
	sealed bool
	broken bool          // rot was found; the segment must not be appended to
	torn   bool          // its last batch was dropped
	end    uint32        // where its chain of batches ends
	last   batchHeader   // its last accepted batch
	held   *decodedBatch // the batch after it, not replayed yet
}

// corruptBatches is one or more batches that were durable and cannot be read.
type corruptBatches struct {
	segment SegmentID
	block   uint32
	before  uint64 // number of the next readable batch; 0 if the lost ones held no replica state
}

// corrupt records an unreadable batch that had been durable. Survivor batches hold no replica state,
// so their rot damages no replica.
func (r *logRecovery) corrupt(stream uint8, segment SegmentID, at uint32, before uint64) {
	if stream != fresh {
		before = 0
	}
	r.rots = append(r.rots, corruptBatches{segment, at, before})
}

// Open recovers the log in dir. The caller holds the folder's lock. Open blocks. When it returns,
// everything that it accepted is durable, and it has logged which batches it dropped, so that they
// can never come back (L3, see Log.cut). Errors are of kind Invalid (capacity too small), NoSpace,
// Corrupt, or Unavailable (the disk is marked as failed).
func Open(fs vfs.FS, dir string, sb Superblock, o Options) (*Log, error) {
	if why, failed, err := FailedReason(fs, dir, sb); err != nil {
		return nil, err
	} else if failed {
		return nil, block.Errorf(block.Unavailable, "disk %v in %s has failed and must be replaced: %s", sb.Disk, dir,
			why)
	}
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	l := &Log{fs: fs, dir: dir, sb: sb, opt: o, maxSegments: int(min(o.CapacityBytes/sb.SegmentBytes, MaxSegments)),
		replicas: make(map[ReplicaKey]*Replica), kept: make(headerCache), claimed: make(map[SegmentID]*segment),
		corrupt: make(map[SegmentID]*segment)}
	if l.maxSegments < minSegments {
		return nil, block.Errorf(block.Invalid,
			"a disk of %d bytes is too small: it needs at least %d segments of %d bytes", o.CapacityBytes, minSegments,
			sb.SegmentBytes)
	}
	l.initWriter()
	r := &logRecovery{l: l, heads: make(map[SegmentID]batchHeader), reps: make(map[ReplicaKey]*rebuiltLog)}
	err := r.run()
	if err == nil {
		l.count()
		err = l.cut(r)
	}
	if err == nil {
		r.remember()
		err = l.remakeGone()
	}
	if err != nil {
		for _, s := range l.segs {
			if s.file != nil {
				s.file.Close()
			}
		}
		return nil, block.Wrap(block.KindOf(err), err, "open the log of disk %v in %s", sb.Disk, dir)
	}
	return l, nil
}

func (r *logRecovery) run() error {
	if err := r.openSegments(); err != nil {
		return err
	}
	if err := r.findTable(); err != nil {
		return err
	}
	if r.table.number > 0 {
		r.begin()
		if err := r.scanAll(); err != nil {
			return err
		}
	}
	if r.table.number == 0 && len(r.l.opt.Known) > 0 {
		return block.Errorf(block.Corrupt,
			"the index of this disk holds replicas, and no segment in %s begins with a state table that can be read: "+
				"the log was removed, or has rotted. If it was moved away, put it back; otherwise replace the disk, and its replicas are filled from others. Nothing on it was changed",
			path.Join(r.l.dir, logDir))
	}
	r.judge()
	r.findGone()
	r.settle()
	return nil
}

func (r *logRecovery) void(number uint64) bool {
	for _, v := range r.voids {
		if v.from <= number && number <= v.to {
			return true
		}
	}
	return false
}

// resync searches s for the next valid header, starting at the block given by from. The header must have the
// given generation (0: any), and its batch number must exceed the argument after. resync fails with kind
// Unsupported if it finds a header in another format.
func (r *logRecovery) resync(s *segment, from uint32, generation, after uint64) (batchHeader, bool, error) {
	const piece = 256
	l := r.l
	buf := payload.New(piece * block.Size)
	defer buf.Release()
	for at := from; at < l.segmentBlocks(); at += piece {
		n := min(piece, l.segmentBlocks()-at)
		p := buf.Bytes()[:n*block.Size]
		if readFull(s.file, p, int64(at)*block.Size) != nil {
			// Part of the piece is unreadable: have readArea try each block.
			clear(p)
			for i := range n {
				le.PutUint32(p[i*block.Size:], batchMagic)
			}
		}
		for i := range n {
			if le.Uint32(p[i*block.Size:]) != batchMagic {
				continue
			}
			h, area, err := l.readArea(s.file, s.id, at+i)
			if errors.Is(err, block.Unsupported) {
				return batchHeader{}, false, err
			}
			if err != nil || generation != 0 && h.generation != generation || h.number <= after || r.void(h.number) {
				continue
			}
			if _, ok := decodeRecords(&h, area); ok {
				return h, true, nil
			}
		}
	}
	return batchHeader{}, false, nil
}

// begin loads the state from the newest table.
func (r *logRecovery) begin() {
	r.last, r.durable = r.table.batchHeader, r.table.durable
	for i := range r.table.sections {
		s := &r.table.sections[i]
		r.reps[s.key] = &rebuiltLog{key: s.key, base: s.trunc.Index, hard: s.hard, trunc: s.trunc,
			last: EntryID{s.last, s.prev}, cover: r.table.number}
		r.reps[s.key].table(s)
	}
}

// scanAll reads the segments that are open or have claims. It reads those of the fresh stream first, in batch
// order, and then those of the survivor stream. The order matters: a state table that an earlier recovery
// wrote to the fresh stream (see Log.cut) may void batches of survivors.
func (r *logRecovery) scanAll() error {
	uses := append(slices.Clone(r.table.claimed), segmentUse{r.table.segment, r.table.generation})
	slices.SortFunc(uses, func(a, b segmentUse) int {
		return cmp.Or(cmp.Compare(a.generation, b.generation), cmp.Compare(a.id, b.id))
	})
	uses = slices.Compact(uses)
	var first, later []*segmentScan
	for _, u := range uses {
		s := r.l.segment(u.id)
		if s == nil || s.file == nil {
			continue // its file was removed because it held nothing
		}
		h, ok := r.heads[u.id]
		if ok && h.generation > u.generation {
			continue // it was empty and has been reused since
		}
		stream := h.stream
		if !ok || h.generation < u.generation {
			found, yes, err := r.resync(s, 1, u.generation, 0)
			if err != nil {
				return err
			}
			if !yes {
				continue // its head was torn while it was being reused
			}
			stream = found.stream
			s.state, s.fresh, s.generation, s.last = sealed, false, u.generation, u.generation
		}
		if stream == fresh {
			first = append(first, &segmentScan{seg: s, stream: stream})
		} else {
			later = append(later, &segmentScan{seg: s, stream: stream})
		}
	}
	scans := append(first, later...)
	inOrder(r.l.opt.Parallel, len(scans),
		func(i int) headerChain { return r.l.readChain(scans[i].seg.file, scans[i].seg.id) },
		func(i int, ahead headerChain) { r.scan(scans[i], ahead) })
	if r.foreign != nil {
		return r.foreign
	}
	r.release()
	return nil
}

// scan reads a segment from header to header and replays its batches, except the last. The last batch
// may be torn, so it is held back until recovery knows which batches were synced.
func (r *logRecovery) scan(sc *segmentScan, ahead headerChain) {
	if sc.stream == fresh {
		r.replayHeld()
	}
	s := sc.seg
	r.scans = append(r.scans, sc)
	l := r.l
	for !sc.sealed && sc.end < l.segmentBlocks() {
		b, err := l.batchAt(s, sc.end, ahead)
		if err != nil || b.generation != s.generation || b.number <= sc.number() || r.void(b.number) {
			h, found, foreign := r.resync(s, sc.end+1, s.generation, sc.number())
			if errors.Is(err, block.Unsupported) {
				foreign = err
			}
			r.foreign = cmp.Or(r.foreign, foreign)
			if !found || foreign != nil {
				break
			}
			if sc.end > 0 { // a segment's head holds only a state table
				r.corrupt(sc.stream, s.id, sc.end, h.number)
			}
			sc.broken = true
			sc.end = h.block
			continue
		}
		r.durable = max(r.durable, b.durable)
		if sc.held != nil {
			r.accept(sc)
		}
		sc.held, sc.end, sc.sealed = &b, b.next(), b.kind == kindSeal
		if b.payloadBlocks == 0 {
			r.accept(sc) // a batch without payload is complete with its header
		}
	}
}

// number returns the number of the newest batch found in the segment.
func (sc *segmentScan) number() uint64 {
	if sc.held != nil {
		return sc.held.number
	}
	return sc.last.number
}

// accept replays the batch that was held back.
func (r *logRecovery) accept(sc *segmentScan) {
	b := sc.held
	sc.held, sc.last = nil, b.batchHeader
	sc.seg.last = b.number
	if b.number > r.last.number {
		r.last = b.batchHeader
	}
	if sc.stream == fresh {
		r.replay(b)
		r.keep(b)
	}
	for i := range b.moves {
		if m := &b.moves[i]; m.from.Segment != 0 {
			r.moved = append(r.moved, recoveredMove{Move{m.Record, m.from, Location{b.segment, uint16(m.payload)}},
				b.number})
		}
	}
}

// recoveredMove is a move by an earlier process, with the number of its batch.
type recoveredMove struct {
	Move
	number uint64
}

// remember saves in Log.moved the moves by collection that may be missing from the index after a crash.
// Without them, each crash would turn everything copied since the last checkpoint into garbage, and a nearly
// full disk has no room to copy it again.
//
// A move is saved only if neither its source nor its target segment has been reused since. That cannot be
// checked if the source's head has rotted or its file is gone, so such a move is skipped too. Log.cut may
// itself reuse the target segment, so remember must run after it.
func (r *logRecovery) remember() {
	for _, m := range r.moved {
		from, to := r.l.segment(m.From.Segment), r.l.segment(m.To.Segment)
		if from != nil && !from.corrupt && from.generation < m.number && to.generation < m.number {
			r.l.moved = append(r.l.moved, m.Move)
		}
	}
}

// replayHeld accepts the batches held back in older segments of the fresh stream. A newer segment
// was opened only after they were synced.
func (r *logRecovery) replayHeld() {
	for _, sc := range r.scans {
		if sc.stream == fresh && sc.held != nil {
			r.accept(sc)
		}
	}
}

// release accepts or drops the last batch of each segment. A batch with a bad payload counts as torn,
// unless it is known to have been synced. A batch was synced if a later header says so, if it has an
// applied entry, or if the index points at its blocks. In those cases its payload has rotted (L2).
func (r *logRecovery) release() {
	for _, sc := range r.scans {
		b := sc.held
		if b == nil {
			continue
		}
		if b.number <= r.durable || r.intact(sc.seg, b) || r.applied(b) || r.l.pointedAt(sc.seg, b.block, b.next()) {
			r.accept(sc)
			continue
		}
		sc.held, sc.end, sc.sealed, sc.torn = nil, b.block, false, true
	}
}

// intact reports whether the payloads of a batch match their CRCs.
func (r *logRecovery) intact(s *segment, b *decodedBatch) bool {
	for i := range b.sections {
		for k := range b.sections[i].entries {
			e := &b.sections[i].entries[k]
			if e.payloadBytes == 0 {
				continue
			}
			p, err := readPayload(s.file, e)
			if err != nil {
				return false
			}
			p.Release()
		}
	}
	for i := range b.moves {
		m := &b.moves[i]
		p := payload.New(len(m.CRCs) * block.Size)
		err := readFull(s.file, p.Bytes(), int64(m.payload)*block.Size)
		ok := err == nil && slices.Equal(block.AppendCRCs(nil, p.Bytes()), m.CRCs)
		p.Release()
		if !ok {
			return false
		}
	}
	return true
}

func (l *Log) appliedOf(key ReplicaKey) (EntryID, bool) {
	if l.opt.Applied == nil {
		return EntryID{}, false
	}
	return l.opt.Applied(key)
}

// pointedAt reports whether the durable index points at any of the blocks [from, to) of a segment.
func (l *Log) pointedAt(s *segment, from, to uint32) bool {
	for b := from; b < to && l.opt.Points != nil; b++ {
		if l.opt.Points(s.id, uint16(b)) {
			return true
		}
	}
	return false
}

func (r *logRecovery) applied(b *decodedBatch) bool {
	for i := range b.sections {
		s := &b.sections[i]
		if id, ok := r.l.appliedOf(s.key); ok && len(s.entries) > 0 && s.first <= id.Index {
			return true
		}
	}
	return false
}

// replay applies one batch of the fresh stream to the state.
func (r *logRecovery) replay(b *decodedBatch) {
	switch {
	case b.kind == kindTable && b.number > r.table.number: // written within a segment by an earlier recovery
		for _, v := range b.voids {
			if !slices.Contains(r.voids, v) {
				r.voids = append(r.voids, v)
			}
		}
		for i := range b.sections {
			s := &b.sections[i]
			x := r.reps[s.key]
			if x == nil { // the batch that created the replica has rotted, with its entries
				x = &rebuiltLog{key: s.key, base: s.trunc.Index}
				r.reps[s.key] = x
			}
			x.state(s, b.number)
			x.table(s)
		}
	case b.kind == kindWrites:
		ord := 0
		for i := range b.sections {
			s := &b.sections[i]
			r.replaySection(b, s, ord)
			ord += len(s.entries)
		}
	}
}

func (r *logRecovery) replaySection(b *decodedBatch, s *replicaSection, ord int) {
	newer := b.number > r.table.number
	x := r.reps[s.key]
	if newer && s.flags&sectionCreate != 0 {
		x = &rebuiltLog{key: s.key, base: s.trunc.Index}
		r.reps[s.key] = x
	}
	if x == nil && newer && s.flags&sectionRemove == 0 {
		x = &rebuiltLog{key: s.key, base: s.trunc.Index, gap: "the batch that created it has rotted"}
		r.reps[s.key] = x
	}
	if x == nil {
		return // removed since
	}
	if s.flags&sectionReset != 0 {
		x.slots, x.terms = nil, nil
		if newer {
			x.base = s.trunc.Index
		}
	}
	if len(s.entries) > 0 {
		x.expect(EntryID{s.first - 1, s.prev})
	}
	for i, e := range s.entries {
		x.put(s.first+uint64(i), e.term, entryLocation{segment: b.segment, bytes: e.payloadBytes,
			batch: uint16(b.block),
			ord:   uint16(ord + i), payload: uint16(e.payload)}, i == 0)
	}
	if !newer {
		return
	}
	if s.flags&sectionRemove != 0 {
		delete(r.reps, s.key)
		return
	}
	x.state(s, b.number)
}

// judge decides, for each chain of batches that ended without a seal, whether it was torn or has rotted.
func (r *logRecovery) judge() {
	tails := r.last.tails
	if r.last.number > 0 {
		t := &tails[r.last.stream]
		if *t = (streamPosition{r.last.segment, r.last.next()}); r.last.kind == kindSeal {
			*t = streamPosition{}
		}
	}
	for _, sc := range r.scans {
		at := tails[sc.stream]
		switch {
		case sc.sealed:
		case at.segment != sc.seg.id:
			// The segment was sealed before the newest table, but the seal is missing.
			sc.broken = true
			r.corrupt(sc.stream, sc.seg.id, sc.end, r.table.number)
		case sc.end < at.block:
			sc.broken = true
			r.corrupt(sc.stream, sc.seg.id, sc.end, r.last.number)
		case r.l.pointedAt(sc.seg, sc.end, r.l.segmentBlocks()):
			// The last batch's header has rotted, while its blocks are still in use.
			sc.broken = true
		case !sc.broken:
			sc.seg.state, sc.seg.next = open, sc.end
			r.l.w.open[sc.stream] = sc.seg
		}
	}
	for stream, at := range tails {
		if at.block == 0 || slices.ContainsFunc(r.scans,
			func(sc *segmentScan) bool { return sc.seg.id == at.segment }) {
			continue
		}
		r.corrupt(uint8(stream), at.segment, 0,
			r.last.number+1) // batches newer than the last one may also have been there
	}
	for _, sc := range r.scans {
		if sc.broken {
			r.l.noteCorruption(sc.seg)
		}
	}
	for _, x := range r.rots {
		r.l.opt.Log.Warn("the header of a batch has rotted", "segment", x.segment, "offset", int64(x.block)*block.Size)
	}
}

// settle creates the replicas from the rebuilt state and finds the damaged ones (L4, L6).
func (r *logRecovery) settle() {
	l := r.l
	for _, k := range l.opt.Known {
		// Everything that the log held about this replica may have rotted, including its vote.
		if id, ok := l.appliedOf(k); ok && r.reps[k] == nil &&
			slices.ContainsFunc(r.rots, func(x corruptBatches) bool { return x.before > 0 }) {
			r.reps[k] = &rebuiltLog{key: k, base: id.Index, trunc: id, last: id,
				hard: HardState{Term: id.Term, Commit: id.Index},
				gap:  "the index knows it, and the log does not: what it said of it may have rotted"}
		}
	}
	keys := make([]ReplicaKey, 0, len(r.reps))
	for k := range r.reps {
		keys = append(keys, k)
	}
	slices.SortFunc(keys, ReplicaKey.Compare)
	for _, k := range keys {
		x := r.reps[k]
		applied, known := l.appliedOf(k)
		why := x.gap
		for _, rt := range r.rots {
			if x.cover < rt.before && why == "" {
				why = fmt.Sprintf("batches of segment %d that may hold its newest state have rotted", rt.segment)
			}
		}
		rep := x.build(l, applied, known)
		if rep.damage != "" {
			why = rep.damage
		}
		if why != "" {
			rep.damage = why
			l.damaged = append(l.damaged, Damage{Key: k, Reason: why})
			l.opt.Log.Info("the log of a replica is damaged", "group", k.Group, "replica", k.Replica, "err", why)
		}
		l.addReplica(rep)
	}
}

// cut durably logs the recovered state and the voided batch numbers, before anything can be answered
// from that state (L3). It writes after the last valid batch of the open segment, overwriting any torn
// batch, or at the head of a new segment.
func (l *Log) cut(r *logRecovery) error {
	w := &l.w
	last := max(r.last.number, r.durable)
	for _, v := range r.voids {
		last = max(last, v.to)
	}
	w.number, w.durable, w.table = last+1, r.last.number, r.table.number
	w.voids = r.voids
	if r.table.number > 0 {
		w.number += voidSkip
		was := len(w.voids)
		for _, s := range l.segs {
			if s.state == open || s.state == free && !s.fresh && s.file != nil {
				w.voids = append(w.voids, voidRange{last + 1, last + voidSkip, s.id})
			}
		}
		for _, sc := range r.scans {
			if sc.torn && sc.seg.state != open { // no new batch will overwrite the torn one
				w.voids = append(w.voids, voidRange{last + 1, last + voidSkip, sc.seg.id})
			}
		}
		if len(w.voids) > was+maxVoidSegments {
			w.voids = append(w.voids[:was], voidRange{last + 1, last + voidSkip, anySegment})
		}
	}
	s := w.open[fresh]
	if s != nil && s.next+l.tableBlocks()+1 > l.segmentBlocks() {
		if err := l.sealNow(fresh); err != nil {
			return err
		}
		s = nil
	}
	if s != nil {
		l.beginBatch(s, kindTable, fresh)
		l.encodeTable()
		return l.writeNow()
	}
	if s = l.pick(0); s == nil {
		s = l.reclaim()
	}
	if s == nil {
		return block.Errorf(block.NoSpace, "no segment is free")
	}
	l.beginTable(s, fresh)
	if err := l.writeNow(); err != nil {
		return err
	}
	w.open[fresh], w.older, w.table = s, w.table, w.durable
	return nil
}

func (l *Log) sealNow(stream int) error {
	s := l.w.open[stream]
	l.beginBatch(s, kindSeal, stream)
	e := newEncoder(l.w.buf)
	l.endBatch(&e)
	if err := l.writeNow(); err != nil {
		return err
	}
	l.setState(s, sealed)
	l.w.open[stream] = nil
	return nil
}

// reclaim finds a sealed segment that is empty according to the index at open.
func (l *Log) reclaim() *segment {
	for _, s := range l.segs {
		if s.state == sealed && s.claims == 0 && s.last < l.w.table && l.opt.Live != nil &&
			!l.opt.Live(s.id, s.generation) {
			return s
		}
	}
	return nil
}

// writeNow writes the prepared batch and waits for it.
func (l *Log) writeNow() error {
	r := &l.w.round
	r.write()
	if r.err != nil {
		if block.KindOf(r.err) != block.NoSpace {
			if err := MarkFailed(l.fs, l.dir, l.sb, r.err.Error()); err != nil {
				l.opt.Log.Warn("cannot mark the disk as failed", "err", err)
			}
		}
		return r.err
	}
	s := r.seg
	if r.make {
		l.setFile(s, r.file)
	}
	s.fresh = false
	l.w.durable, s.last, s.next = r.header.number, r.header.number, r.header.next()
	return nil
}
