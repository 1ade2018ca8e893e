package seglog

import "firn.io/firn/internal/block"

// idleBudget is the copy budget, in bytes, that Gather grants to a collection that has paused for lack of
// budget.
const idleBudget = maxBudget / 2

// Defragment copies blocks to one place, sorted by volume, chunk and block, so that they can be read in a few
// I/Os. It is a run of the collector without victims: the copies are reported to the index like survivors.
// Gather does not copy blocks that the index no longer points at, nor any that are not Movable (L7).
//
// Each element of blocks gives a record and, in From, its current location. Its field To is ignored. The
// caller must pin the log before it looks up the places, and hold the pin until done is called. The callback done
// is never called before Gather returns.
//
// If the log is busy or short of segments, Gather copies nothing and returns false. If a collection is
// waiting for writes to earn its budget, Gather resumes that collection, since the disk is idle.
func (l *Log) Defragment(blocks []Move, done func()) bool {
	g := &l.gc
	if g.wait != nil {
		g.budget = idleBudget
		l.collect()
		return false
	}
	if g.running || l.err != nil || l.w.closing != nil || l.w.stalled || !l.MayDefragment() {
		return false
	}
	g.running, g.defragmented = true, done
	for i := range blocks {
		b := &blocks[i]
		if s := l.segment(b.From.Segment); l.Movable(b.Key, b.From) {
			l.addLive(&g.found, s.id, b.Record, uint32(b.From.Block), nil)
		}
	}
	sortRecords(g.found)
	g.budget = max(0, g.budget) + int64(countBlocks(g.found))*block.Size // the caller limits the rate
	l.loop.Post(l.copyFound)
	return true
}

// MayDefragment reports whether enough segments are free: copies take room until a checkpoint frees the
// old places.
func (l *Log) MayDefragment() bool {
	_, possible := l.usable()
	return possible >= l.defragFree()
}

func (l *Log) defragFree() int { return max(2*minShort, l.maxSegments/8) + 1 }

// CollectAhead collects a little towards the room that MayDefragment asks for, which is more than the log keeps
// free under load. Call it repeatedly while clients write little. It reports whether collection has done its part,
// and waits for a checkpoint.
func (l *Log) CollectAhead() (waits bool) {
	g := &l.gc
	g.check = g.check || !g.ahead
	g.ahead, g.budget = true, max(g.budget, idleBudget)
	l.collect()
	return !g.running && g.unsaved
}

// endDefragment ends a run of Gather. No scan of all segments follows, since there were no victims.
func (l *Log) endDefragment() {
	g := &l.gc
	done := g.defragmented
	g.running, g.defragmented = false, nil
	g.reset()
	if l.w.closing != nil || l.err != nil {
		l.pumpLater()
	}
	l.collect()
	done()
}
