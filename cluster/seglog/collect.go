package seglog

import (
	"io"
	"math"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

const (
	// maxVictims bounds the segments that one run of collection empties.
	maxVictims = 8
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
	// cheapVictim is the fullest victim that is collected while room is not needed yet.
	cheapVictim = 0.8
	// sameStream is the factor by which victims from the same stream as the last one are preferred. Blocks that
	// survive for the first time then seldom share a segment with those that have survived before.
	sameStream = 1.5
)

// segmentCollector copies the live blocks of mostly dead sealed segments into the stream of survivors,
// which empties those segments.
//
// One run works like this:
//  1. Choose victims.
//  2. Read their headers, piece by piece, for records with live blocks. Where headers have rotted,
//     ask the index for the rest.
//  3. Read the records, a window at a time, and sort each window by (volume, chunk, block).
//  4. Copy them batch by batch. After each durable batch, the index points at the copies.
//
// A victim becomes free once no durable checkpoint points at it.
type segmentCollector struct {
	running bool
	check   bool // segments have changed since the last check
	pokes   uint64
	pressed bool // what Log.pressing said last
	// budget is how many payload bytes may be copied while room is not needed yet. Each byte of new data
	// adds rate to it.
	budget  int64
	rate    float64
	unsaved bool // no checkpoint yet since the index last accepted moves
	last    bool // the run may take the last free segment
	ahead   bool // no data was written since CollectAhead
	// wait is the function that resumes a run which has paused for lack of budget. It is nil if no run is
	// paused.
	wait func()
	// defragmented is the done callback of a run that Gather started. It is nil in other runs.
	defragmented func()

	victims   []*segment
	cost      float64 // blocks to copy from the victims, for each block gained
	stream    uint8   // that wrote the last victim
	lastWrite uint32  // payload blocks in the last batch of new data
	broken    bool    // the victim being read has unreadable headers
	copyState
}

// liveRecord is a record to move.
type liveRecord struct {
	Record
	from Location
}

// earn adds the budget for bytes written.
func (g *segmentCollector) earn(bytes int) {
	g.ahead = g.ahead && bytes == 0
	g.budget = min(maxBudget, g.budget+int64(float64(bytes)*g.rate))
}

// collect starts a run if one is due, or resumes a waiting one.
func (l *Log) collect() {
	g := &l.gc
	if l.loop == nil || l.owner == nil {
		return
	}
	ending := l.err != nil || l.w.closing != nil
	if !ending {
		if l.unpinned() {
			l.reap()
		}
		l.askForCheckpoint()
	}
	if g.wait != nil {
		if ending || l.mayCopy() {
			g.wait()
		}
		return
	}
	if ending {
		return
	}
	pressed := l.pressing()
	g.check, g.pressed = g.check || pressed && !g.pressed, pressed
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
	g.running, g.stream = true, g.victims[0].stream
	live := 0
	for _, s := range g.victims {
		s.busy = true
		live += l.live(s)
		if s.corrupt { // this copy happens once and needs no earned budget
			g.budget = max(0, g.budget) + int64(l.live(s))*block.Size
		}
	}
	g.cost = float64(live) / float64(max(1, len(g.victims)*int(l.segmentBlocks())-live))
	if pressed {
		// Headroom sets the pace. The budget only brings the run to its end if room turns up otherwise.
		g.rate = g.cost / 2
	}
	l.readVictim(0, 0)
}

// due reports whether collection is worth its cost, and sets its rate.
func (l *Log) due() bool {
	var used, taken int64 // blocks
	for _, s := range l.segs {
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
	case l.pressing():
		if l.Shortage() && l.room.waiting > 0 {
			l.owner.NeedSpace()
		}
		return true
	case l.gc.ahead && possible+l.room.waiting+l.room.pinned < min(l.defragFree(), (l.maxSegments+2)/3):
		return fill < 0.9
	}
	// There is room left: collect only to keep waste below about the size of the live data.
	return used > 16*int64(l.segmentBlocks()) && fill < 0.5
}

// chooseVictims ranks segments by benefit over cost: the space freed by moving the live blocks out,
// weighted by age, since long-lived blocks are likely to stay. When collection is behind, only the space
// counts. Segments with rotten headers are collected first, and not together with others.
func (l *Log) chooseVictims() []*segment {
	type candidate struct {
		s     *segment
		live  int
		score float64
	}
	var all []candidate
	short, pressing, behind := l.Shortage(), l.pressing(), l.behind()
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
		if live == 0 || fill > fullVictim || fill > cheapVictim && !pressing {
			continue
		}
		score := 1 - fill
		if !short && !behind {
			score *= math.Sqrt(float64(l.w.number-s.generation)) / fill
			if s.stream == l.gc.stream {
				score *= sameStream
			}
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
	count := maxVictims
	if pressing && !short { // no victim is freed before the run ends, so they must be a small part of the lead
		count = min(count, max(1, int(l.lead()/4)))
	}
	var victims []*segment
	for _, c := range all {
		if len(victims) == count {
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
		l.copyFound()
		return
	}
	s := g.victims[k]
	f := s.file
	var step victimStep
	l.loop.Do(loop.Merge, func() { step = l.readVictimHeaders(f, s.id, s.generation, from) }, func() {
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

// readHeaders reads batches of a segment, up to block end. It blocks. After a bad header it searches block by
// block, as recovery does.
func (l *Log) readHeaders(f io.ReaderAt, id SegmentID, generation uint64, from, end uint32) (step victimStep) {
	for at := from; at < end; {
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
	step.end, step.broken = true, step.broken || end == l.segmentBlocks() // only an open segment lacks a seal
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
				l.room.emptied = true
			}
			s.collected, s.left = max(1, g.pokes), live
		}
	}
	g.victims, g.running, g.check, g.broken, g.last = nil, false, true, false, false
	g.reset()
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
