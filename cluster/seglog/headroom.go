package seglog

import (
	"time"

	"firn.io/firn/internal/clock"
)

// Headroom is the room that new batches can take without further copying, counted in segments and their fractions.
// Collection copies exactly while it is below a target, so copies are spread evenly among the writes of clients.
//
// The target is low. Room that is kept free makes all other segments fuller: on a disk that is 75 % full, each
// percent of it adds about 3 % to the bytes written.

const (
	// stallRoom is the writable room at which new data may have to wait: keptFree segments, and the open one
	// of survivors.
	stallRoom = keptFree + 1
	// Segments are short below 1/shortPart of the disk, or below minShort.
	shortPart, minShort = 128, 4
	// The target lies above a shortage by 1/leadPart of the disk, and by partialRoom, which is how much
	// the two open segments and a half-emptied victim hold on average.
	leadPart    = 64
	partialRoom = 1.5
	// maxSlackShare is the most that headroom takes of the space without live data. The rest is left for garbage.
	maxSlackShare = 0.4
	// For wideFor after ExpectPin, the target is raised by 1/widePart of the disk, but not beyond maxWide segments.
	widePart, maxWide = 16, 64
	wideFor           = 30 * time.Second
)

// roomState is what the log knows of the segments that are about to become free.
type roomState struct {
	// As of the last reap:
	waiting  int     // emptied victims that the index points at until its next checkpoint
	copied   int     // live blocks in those
	pinned   int     // empty segments that a pin holds
	pinnedBy uint64  // the oldest pin
	target   float64 // for headroom
	extra    float64 // by which the target is raised for long pins

	wideUntil clock.Instant // see ExpectPin

	emptied bool   // a victim was emptied since the last request for a checkpoint
	logged  uint64 // Stats.BatchBlocks at the last checkpoint, or request for one

	asked   bool // no segment has become free since a checkpoint was requested for victims
	askedAt clock.Instant
	delay   time.Duration // from the previous such request until a segment became free
}

// shortFree is the number of segments below which they are short.
func (l *Log) shortFree() int { return max(minShort, l.maxSegments/shortPart) }

// Shortage reports whether segments are running short, even with those that the next checkpoint frees.
func (l *Log) Shortage() bool {
	_, possible := l.usable()
	return possible+l.room.waiting < l.shortFree()
}

// copiedBlocks returns how many live blocks count twice, because the index holds their old places until its next
// checkpoint. Corrupt segments are left out: their blocks may have been unreadable.
func (l *Log) copiedBlocks() int64 {
	g, running := &l.gc, 0
	for _, s := range g.victims {
		if g.done > 0 && !s.corrupt {
			running += l.live(s)
		}
	}
	return int64(l.room.copied + min(g.done, max(0, running-(g.total-g.done))))
}

// aim sets the target.
func (l *Log) aim() {
	_, possible := l.usable()
	slack := float64(possible + l.counts[open] + l.counts[sealed] - stallRoom)
	if l.owner != nil {
		slack -= float64(l.owner.LiveTotal()-l.copiedBlocks()) / float64(l.segmentBlocks())
	}
	r, most := &l.room, stallRoom+maxSlackShare*slack
	r.target, r.extra = min(float64(l.shortFree())+partialRoom+float64(l.maxSegments)/leadPart, most), 0
	if l.loop.Now() < r.wideUntil {
		r.extra = max(0, min(float64(l.maxSegments)/widePart, min(most, maxWide)-r.target))
	}
}

// ExpectPin makes the log keep more headroom, for a pin that lasts seconds. No segment becomes free under a pin, so
// the room must be made before it. Call it repeatedly, before and during the pin. It reports whether the pin
// should wait, because more room is on its way.
func (l *Log) ExpectPin() (wait bool) {
	if l.err != nil || l.w.closing != nil {
		return false
	}
	r := &l.room
	r.wideUntil = l.loop.Now().Add(wideFor)
	l.aim()
	l.collect()
	return r.extra > 0 && l.writable() < l.goal()-l.lead() && (len(l.gc.victims) > 0 || r.waiting > 0)
}

// goal returns the headroom that collection works towards. Once a pin has used up the extra room, the rest is left
// to new data: copies would take most of it, and free nothing.
func (l *Log) goal() float64 {
	r := &l.room
	if r.pinned > 0 && l.writable() < r.target {
		return r.target
	}
	return r.target + r.extra
}

// unused returns the fraction of a stream's open segment that is still to be written.
func (l *Log) unused(stream int) float64 {
	if s := l.w.open[stream]; s != nil {
		return float64(l.freeBlocks(s)) / float64(l.segmentBlocks())
	}
	return 0
}

// writable returns the part of the headroom that can be written now.
func (l *Log) writable() float64 {
	_, possible := l.usable()
	return float64(possible) + l.unused(fresh) + l.unused(survivors)
}

func (l *Log) headroom() float64 {
	return l.writable() + float64(l.room.waiting+l.room.pinned) + float64(len(l.gc.victims))*l.gc.progress()
}

// pressing reports whether collection must make room now.
func (l *Log) pressing() bool {
	_, possible := l.usable()
	// Below minShort, callers of Store wait for room, although no write is queued.
	if (l.w.stalled || possible < minShort) && !l.gc.unsaved && l.room.pinned == 0 && l.room.waiting > 0 {
		return true // these victims have outlasted their checkpoint, and without writes there is no other
	}
	return possible+l.room.waiting+l.room.pinned < l.shortFree() || l.headroom() < l.goal()
}

// lead returns how many segments may be written, from the target on, before new data waits.
func (l *Log) lead() float64 { return max(1, l.room.target-stallRoom) }

// askForCheckpoint requests a checkpoint once emptied victims make up half of the lead. The other half
// takes the writes that arrive meanwhile.
//
// It also requests one shortly before collection begins. Only a checkpoint finds the blocks that were overwritten,
// and if they fill whole segments, nothing needs to be copied.
func (l *Log) askForCheckpoint() {
	r, writable := &l.room, l.writable()
	switch {
	case writable > l.goal()+1:
		return
	case r.emptied && r.waiting > 0 && (float64(r.waiting) >= l.lead()/2 || writable < stallRoom+1):
		if !r.asked {
			r.asked, r.askedAt = true, l.loop.Now()
		}
	case float64(l.stats.BatchBlocks-r.logged) < l.lead()*float64(l.segmentBlocks()):
		return
	}
	r.emptied, r.logged = false, l.stats.BatchBlocks
	l.owner.NeedCheckpoint()
}

// roomFreed is called when segments have become free.
func (l *Log) roomFreed() {
	if r := &l.room; r.asked {
		r.asked, r.delay = false, l.loop.Now().Sub(r.askedAt)
	}
	if l.w.stalled {
		l.pumpLater()
	}
	l.endPause()
}

// unpinned reports whether room is scarce, and a pin has ended that kept segments from being freed.
func (l *Log) unpinned() bool {
	return l.room.pinned > 0 && l.writable() < l.goal() && l.pins.oldest() != l.room.pinnedBy
}

// FreeUnpinned frees the empty segments whose pins have ended. Call it periodically: on a disk without writes, nothing
// else would.
func (l *Log) FreeUnpinned() {
	if l.err == nil && l.w.closing == nil && l.room.pinned > 0 && l.pins.oldest() != l.room.pinnedBy {
		l.reap()
		l.gc.check = true
		l.collect()
	}
}

// StalledByPin reports whether writes wait for a segment, while a pin keeps an empty one from being freed.
func (l *Log) StalledByPin() bool { return l.w.stalled && l.room.pinned > 0 }
