package seglog

import (
	"math"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

const (
	// maxVictims bounds the segments that one run of collection empties. More victims produce longer
	// sorted sequences of survivors, and take more memory.
	maxVictims = 8
	// moveBlocks is the payload of one batch of survivors, in blocks.
	moveBlocks = 256
	// maxBudget bounds the copy budget, in bytes, that writes earn while collection is not running.
	maxBudget = 16 << 20
	// headersPerStep bounds how many header areas of a victim are read at once.
	headersPerStep = 256
	// fullVictim is the fraction of a segment that survivors may fill; headers take the rest.
	// Collecting a victim fuller than this would gain nothing.
	fullVictim = 15. / 16
	// againAfter is the number of calls of Poke after which a segment may be collected again, if the index
	// still points at it although its survivors were moved.
	againAfter = 4
)

// segmentCollector copies the live blocks of mostly dead sealed segments into the stream of survivors,
// which empties those segments.
//
// One run works like this:
//  1. Choose victims.
//  2. Read their headers, piece by piece, for records with live blocks. Where headers have rotted,
//     ask the index for the rest.
//  3. Sort the records by (volume, chunk, block).
//  4. Copy them batch by batch. After each durable batch, the index points at the copies.
//
// A victim becomes free once no durable checkpoint points at it.
type segmentCollector struct {
	running bool
	check   bool // segments have changed since the last check
	pokes   uint64
	// budget is how many payload bytes may be copied. Writes add to the budget, at a rate that lets
	// collection free space faster than the writes use it. The budget is ignored when segments are short.
	budget  int64
	rate    float64
	unsaved bool // no checkpoint yet since the index last accepted moves
	last    bool // the run may take the last free segment
	dropped bool // the run ends early: its survivors have no room
	// wait is the function that resumes a run which has paused for lack of budget. It is nil if no run is
	// paused.
	wait func()
	// defragmented is the done callback of a run that Gather started. It is nil in other runs.
	defragmented func()

	victims []*segment
	found   []liveRecord
	next    int  // found[:next] are copied
	broken  bool // the victim being read has unreadable headers
}

// liveRecord is a record to move.
type liveRecord struct {
	Record
	from Location
}

// earn adds the budget for bytes written.
func (g *segmentCollector) earn(bytes int) {
	g.budget = min(maxBudget, g.budget+int64(float64(bytes)*g.rate))
}

// collect starts a run if one is due, or resumes a waiting one.
func (l *Log) collect() {
	g := &l.gc
	if l.loop == nil || l.owner == nil {
		return
	}
	ending := l.err != nil || l.w.closing != nil
	if g.wait != nil {
		if g.budget > 0 || ending || l.w.stalled || g.check && l.Shortage() {
			resume := g.wait
			g.wait = nil
			resume()
		}
		return
	}
	if ending {
		return
	}
	if g.running || !g.check && !l.w.stalled {
		return
	}
	// After a crash, everything moved since the last checkpoint may have to be moved again. There
	// is room to repeat one run, but perhaps not two.
	if _, possible := l.usable(); possible <= l.urgent() && g.unsaved {
		l.owner.NeedSpace()
		return
	}
	g.check = false
	if !l.due() {
		return
	}
	g.victims = l.chooseVictims()
	if len(g.victims) == 0 && l.w.stalled && l.urgent() > 0 {
		// This is the last resort, for example when other programs have filled the file system.
		g.last = true
		g.victims = l.chooseVictims()
	}
	if len(g.victims) == 0 {
		g.last = false
		if l.Shortage() {
			l.owner.NeedSpace()
		}
		return
	}
	g.running = true
	g.found, g.next = g.found[:0], 0
	for _, s := range g.victims {
		s.busy = true
		if s.corrupt { // this copy happens once and needs no earned budget
			g.budget = max(0, g.budget) + int64(l.live(s))*block.Size
		}
	}
	l.readVictim(0, 0)
}

// due reports whether collection is worth its cost, and sets its rate.
func (l *Log) due() bool {
	var used, taken int64 // blocks
	waiting := 0          // victims that the index still points at
	for _, s := range l.segs {
		if s.state == sealed && s.collected > 0 && l.gc.pokes < s.collected+againAfter {
			waiting++
		}
		if s.state == open || s.state == sealed {
			used += int64(l.segmentBlocks())
			taken += min(int64(l.segmentBlocks()), int64(l.live(s))+s.claimBlocks)
		}
	}
	if used == 0 {
		return false
	}
	_, possible := l.usable()
	fill := float64(taken) / float64(used)
	l.gc.rate = min(8, max(0.5, 1.5*fill/max(0.05, 1-fill)))
	switch {
	case l.corruptionDue():
		return true
	case l.Shortage():
		if waiting > 0 {
			l.owner.NeedSpace()
		}
		return possible+waiting < l.shortFree()
	case (possible+waiting)*3 < l.maxSegments:
		return fill < 0.9
	}
	// There is room left: collect only to keep waste below about the size of the live data.
	return used > 16*int64(l.segmentBlocks()) && fill < 0.5
}

// chooseVictims ranks segments by benefit over cost: the space freed by moving the live blocks out,
// weighted by age, since long-lived blocks are likely to stay. When segments are short, only the space
// counts. Segments with rotten headers are collected first, and not together with others.
func (l *Log) chooseVictims() []*segment {
	type candidate struct {
		s     *segment
		live  int
		score float64
	}
	var all []candidate
	short := l.Shortage()
	blocks := float64(l.segmentBlocks())
	for _, s := range l.segs {
		if l.rewritable(s) {
			all = append(all, candidate{s, l.live(s), math.Inf(1)})
			continue
		}
		if !l.collectible(s) || s.corrupt {
			continue
		}
		if s.collected > 0 && (!short || l.gc.pokes < s.collected+againAfter) {
			continue
		}
		live := l.live(s)
		fill := float64(live) / blocks
		if live == 0 || fill > fullVictim || fill > 0.8 && !short {
			continue
		}
		score := 1 - fill
		if !short {
			score *= float64(l.w.number-s.generation) / (1 + fill)
		}
		all = append(all, candidate{s, live, score})
	}
	slices.SortStableFunc(all, func(a, b candidate) int {
		switch {
		case a.score > b.score:
			return -1
		case a.score < b.score:
			return 1
		}
		return int(a.s.id) - int(b.s.id)
	})
	// The survivors of a run may fill one segment, or all remaining room if that is less. The limit
	// must not be lower: if most segments are nearly full of live blocks, a smaller limit would
	// exclude every victim, and nothing would ever be freed.
	_, possible := l.usable()
	most := int64(max(0, possible-l.urgent())) * l.largestBatch()
	if s := l.w.open[survivors]; s != nil && len(l.w.moves) == 0 { // waiting moves come first and may not fit there
		most += int64(l.freeBlocks(s))
	}
	if len(all) == 0 || !all[0].s.corrupt || short {
		most = min(most, l.largestBatch())
	}
	most = int64(float64(most) * fullVictim)
	var victims []*segment
	for _, c := range all {
		if len(victims) == maxVictims {
			break
		}
		if int64(c.live) > most || c.s.corrupt != all[0].s.corrupt {
			continue
		}
		most -= int64(c.live)
		victims = append(victims, c.s)
	}
	return victims
}

// collectible reports whether only the index still needs a segment.
func (l *Log) collectible(s *segment) bool {
	return s.state == sealed && s.claims == 0 && !s.busy && s.last < l.w.table
}

// victimStep is the result of reading one piece of a victim's headers.
type victimStep struct {
	batches []decodedBatch
	next    uint32
	end     bool
	broken  bool // a header, or the seal, was not where it should be
}

// readVictim reads the headers of victim k, starting at the block given by from, and collects the live
// records.
func (l *Log) readVictim(k int, from uint32) {
	g := &l.gc
	if k == len(g.victims) {
		l.sortFound()
		return
	}
	s := g.victims[k]
	f := s.file
	var step victimStep
	l.loop.Do(loop.Merge, func() { step = l.readHeaders(f, s.id, s.generation, from) }, func() {
		if l.err != nil || l.w.closing != nil {
			l.endRun(false)
			return
		}
		for i := range step.batches {
			l.findLive(&g.found, s, &step.batches[i])
		}
		g.broken = g.broken || step.broken
		switch {
		case !step.end:
			l.readVictim(k, step.next)
		case g.broken:
			g.broken = false
			l.findLost(k)
		default:
			l.readVictim(k+1, 0)
		}
	})
}

// readHeaders reads batches of a sealed segment. It blocks. After a bad header it searches block by
// block, as recovery does.
func (l *Log) readHeaders(f vfs.File, id SegmentID, generation uint64, from uint32) (step victimStep) {
	for at := from; at < l.segmentBlocks(); {
		b, err := l.readBatch(f, id, at)
		if err != nil || b.generation != generation {
			step.broken = true
			at++
			continue
		}
		if b.kind == kindSeal {
			step.end = true
			return step
		}
		at = b.next()
		step.batches = append(step.batches, b)
		if len(step.batches) == headersPerStep {
			step.next = at
			return step
		}
	}
	step.end, step.broken = true, true
	return step
}

// findLive appends to found those records of a batch that the index still points at.
func (l *Log) findLive(found *[]liveRecord, s *segment, b *decodedBatch) {
	for i := range b.sections {
		sec := &b.sections[i]
		for k := range sec.entries {
			e := &sec.entries[k]
			if e.payloadBytes == 0 || !l.anyLive(s.id, e.payload, blocksOf(int(e.payloadBytes))) {
				continue
			}
			at := e.payload
			for _, r := range l.owner.Describe(sec.key, EntryID{sec.first + uint64(k), e.term}, e.data) {
				r.Key = sec.key
				l.addLive(found, s.id, r, at, nil)
				at += uint32(len(r.CRCs))
			}
		}
	}
	for i := range b.moves {
		m := &b.moves[i]
		l.addLive(found, s.id, m.Record, m.payload, nil)
	}
}

func (l *Log) anyLive(id SegmentID, from, n uint32) bool {
	for b := from; b < from+n; b++ {
		if l.owner.Live(id, uint16(b)) {
			return true
		}
	}
	return false
}

// addLive finds the runs of live blocks in r, and appends them to *found. The argument at is the block of the
// segment where r's payload begins. Blocks for which the slice named is true are skipped, because other
// records cover them.
func (l *Log) addLive(found *[]liveRecord, id SegmentID, r Record, at uint32, named []bool) {
	n := uint32(len(r.CRCs))
	live := func(i uint32) bool {
		return l.owner.Live(id, uint16(at+i)) && (named == nil || !named[at+i])
	}
	for i := uint32(0); i < n; {
		if !live(i) {
			i++
			continue
		}
		k := i + 1
		// A run ends where an extent of the index would end: at a multiple of the maximum extent
		// size.
		for k < n && live(k) && (uint32(r.Block)+k)%block.MaxExtentBlocks != 0 {
			k++
		}
		part := r
		part.Block += block.Index(i)
		part.CRCs = r.CRCs[i:k:k]
		*found = append(*found, liveRecord{part, Location{id, uint16(at + i)}})
		i = k
	}
}

func compareRecords(a, b *Record) int {
	if c := slices.Compare(a.Volume[:], b.Volume[:]); c != 0 {
		return c
	}
	if a.Chunk != b.Chunk {
		if a.Chunk < b.Chunk {
			return -1
		}
		return 1
	}
	if a.Block != b.Block {
		return int(a.Block) - int(b.Block)
	}
	return a.Key.Compare(b.Key)
}

func (l *Log) sortFound() {
	slices.SortStableFunc(l.gc.found, func(a, b liveRecord) int { return compareRecords(&a.Record, &b.Record) })
	l.copyNext()
}

func (l *Log) copyNext() {
	g := &l.gc
	switch {
	case l.err != nil || l.w.closing != nil || g.dropped:
		l.endRun(false)
		return
	case g.next == len(g.found):
		l.endRun(true)
		return
	case g.budget <= 0 && !l.w.stalled && !l.Shortage():
		g.wait = l.copyNext
		return
	}
	most := min(moveBlocks, int(l.segmentBlocks())/4)
	blocks := 0
	end := g.next
	for end < len(g.found) && (end == g.next || blocks+len(g.found[end].CRCs) <= most) {
		blocks += len(g.found[end].CRCs)
		end++
	}
	part := g.found[g.next:end]
	g.next = end
	g.budget -= int64(blocks) * block.Size
	buf := payload.New(blocks * block.Size)
	var good []Move
	var bad []liveRecord
	var bytes []byte
	l.loop.Do(loop.Merge, func() { good, bad, bytes = l.readSurvivors(part, buf.Bytes()) }, func() {
		for i := range bad {
			l.owner.Damaged(bad[i].Record, bad[i].from)
		}
		if len(good) == 0 || l.err != nil {
			buf.Release()
			l.copyNext()
			return
		}
		l.w.moves = append(l.w.moves, &moveBatch{moves: good, payload: bytes, done: func(error) {
			buf.Release()
			l.copyNext()
		}})
		l.pumpLater()
	})
}

// notify passes moves to the index. It sets gc.unsaved, which makes collection wait for a checkpoint,
// only if the index accepts a move. Rejected moves need no checkpoint, so collection could wait for
// one forever if they set gc.unsaved too.
func (l *Log) notify(moves []Move) {
	was := l.owner.LiveTotal()
	l.owner.ApplyMoves(moves)
	l.gc.unsaved = l.gc.unsaved || l.owner.LiveTotal() != was
}

// drop ends a run because other writes have taken the room for its survivors. Waiting for room would not
// help: the run's victims may have become empty meanwhile, but they cannot be freed until the run ends.
func (l *Log) drop() {
	i := slices.IndexFunc(l.w.moves, func(m *moveBatch) bool { return m.placed == nil })
	if i < 0 {
		return
	}
	m := l.w.moves[i]
	l.w.moves = slices.Delete(l.w.moves, i, i+1)
	l.gc.dropped = true
	m.done(nil)
}

// readSurvivors reads records into buf, one after the other, and checks their CRCs. Records that
// cannot be read or fail the check are returned in bad. It blocks.
func (l *Log) readSurvivors(part []liveRecord, buf []byte) (good []Move, bad []liveRecord, bytes []byte) {
	at := 0
	good = make([]Move, 0, len(part))
	for i := range part {
		s := &part[i]
		p := buf[at : at+len(s.CRCs)*block.Size]
		err := l.ReadBlocks(s.from, p)
		if err != nil || block.FirstBadCRC(s.CRCs, p) >= 0 {
			bad = append(bad, *s)
			continue
		}
		at += len(p)
		good = append(good, Move{Record: s.Record, From: s.from})
	}
	return good, bad, buf[:at]
}

// endRun releases the victims.
func (l *Log) endRun(moved bool) {
	g := &l.gc
	if g.defragmented != nil {
		l.endDefragment()
		return
	}
	for _, s := range g.victims {
		s.busy = false
		if moved {
			live := l.live(s)
			if s.retries++; s.collected == 0 || live < s.left {
				s.retries = 0 // first attempt, or progress: rotten data is repaired a little at a time
			}
			s.collected, s.left = max(1, g.pokes), live
		}
	}
	g.victims, g.running, g.check, g.broken, g.last, g.dropped = nil, false, true, false, false, false
	clear(g.found)
	g.found = g.found[:0]
	if l.w.closing != nil || l.err != nil {
		l.pumpLater()
		return
	}
	l.reap()
	if l.Shortage() {
		l.owner.NeedSpace()
	}
	l.collect()
}
