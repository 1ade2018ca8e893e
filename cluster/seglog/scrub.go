package seglog

import (
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// ScrubPosition says how far a pass has come: lower segments are checked, and so are the blocks below Block
// while the segment has that generation. The zero value is the beginning. Any value is safe to pass to Scrub.
type ScrubPosition struct {
	Segment    SegmentID `json:"segment"`
	Generation uint64    `json:"generation"`
	Block      uint32    `json:"block"`
}

// ScrubStep is the result of one call of Scrub.
type ScrubStep struct {
	// Next is the position for the next call, and End says that the pass is complete.
	Next ScrubPosition
	End  bool
	// Data and Headers are the bytes that were checked.
	Data, Headers int64
	// Damaged counts the runs of blocks and of headers that failed.
	Damaged int
}

// scrubProgress keeps the headers of a segment between calls of Scrub.
type scrubProgress struct {
	at    ScrubPosition
	next  uint32       // block of the next header
	named bool         // all headers have been read
	found []liveRecord // live blocks that the headers read so far describe, not checked yet
}

// Scrub reads the next few blocks of data from the disk, and checks them. Repeated calls go through all segments,
// and skip blocks that the index no longer points at. Rotten blocks are reported to Owner.Damaged, and sealed
// segments with rotten headers are rewritten. Blocks that move behind the position are checked as they move.
//
// Only one call may run at a time. done is never called before Scrub returns.
func (l *Log) Scrub(from ScrubPosition, done func(ScrubStep)) {
	c, s := &l.scrub, l.nextToScrub(from.Segment)
	if ending := l.err != nil || l.w.closing != nil; ending || s == nil {
		l.loop.Post(func() { done(ScrubStep{Next: from, End: !ending}) })
		return
	}
	if s.id != from.Segment || s.generation != from.Generation {
		from, *c = ScrubPosition{Segment: s.id, Generation: s.generation}, scrubProgress{}
	}
	if c.at != from {
		*c = scrubProgress{at: from}
	}
	release := l.Pin()
	ended := func(step ScrubStep) {
		release()
		if c.named && len(c.found) == 0 {
			*c = scrubProgress{at: ScrubPosition{Segment: s.id + 1}}
		}
		if step.Next = c.at; l.err != nil || l.w.closing != nil {
			step = ScrubStep{Next: from}
		}
		done(step)
	}
	if len(c.found) > 0 {
		l.scrubBlocks(ended)
	} else {
		l.scrubHeaders(s, ended)
	}
}

func (l *Log) segmentsFrom(id SegmentID) []*segment {
	return l.segs[min(len(l.segs), max(0, int(id)-1)):]
}

// scrubbable leaves out segments with rotten headers, since collection reads them.
func (l *Log) scrubbable(s *segment) bool {
	return (s.state == sealed || s.state == open) && !s.corrupt && l.live(s) > 0
}

func (l *Log) nextToScrub(from SegmentID) *segment {
	rest := l.segmentsFrom(from)
	if i := slices.IndexFunc(rest, l.scrubbable); i >= 0 {
		return rest[i]
	}
	return nil
}

// ScrubLeft estimates the bytes of data that a pass has yet to check. It looks at every segment.
func (l *Log) ScrubLeft(from ScrubPosition) (bytes int64) {
	for _, s := range l.segmentsFrom(from.Segment) {
		if !l.scrubbable(s) {
			continue
		}
		live, end := int64(l.live(s)), int64(l.durableEnd(s))
		if s.id == from.Segment && s.generation == from.Generation {
			live = live * max(0, end-int64(from.Block)) / max(1, end)
		}
		bytes += live * block.Size
	}
	return bytes
}

// durableEnd returns the block of a segment before which nothing is being written.
func (l *Log) durableEnd(s *segment) uint32 {
	if s.state == open {
		return s.next
	}
	return l.segmentBlocks()
}

// scrubHeaders reads the next headers of a segment, and finds the live blocks that they describe. Headers form a
// chain, so after a restart it reads those before the position again, but does not count them.
func (l *Log) scrubHeaders(s *segment, done func(ScrubStep)) {
	c, f := &l.scrub, s.file
	from, end, generation := c.next, l.durableEnd(s), s.generation
	var read victimStep
	l.loop.Do(loop.Merge, func() {
		if from == 0 {
			_ = f.DropCache() // clients' reads may have left the segment in the page cache
		}
		read = l.readHeaders(backgroundFile{f, l}, s.id, generation, from, end)
	}, func() {
		var step ScrubStep
		if l.err != nil || l.w.closing != nil || s.generation != generation || !l.scrubbable(s) {
			done(step)
			return
		}
		for i := range read.batches {
			if b := &read.batches[i]; b.next() > c.at.Block {
				l.findLive(&c.found, s, b)
				step.Headers += block.Size
			}
		}
		c.found = slices.DeleteFunc(c.found, func(r liveRecord) bool { return r.end() <= c.at.Block })
		c.next, c.named = read.next, read.end
		if len(c.found) == 0 {
			c.at.Block = max(c.at.Block, c.next)
		}
		if read.broken {
			step.Damaged++
		}
		if read.broken && s.state == sealed {
			l.noteCorruption(s)
			l.gc.check = true
			l.collect()
		}
		done(step)
	})
}

// end returns the block of the segment that follows the record.
func (r *liveRecord) end() uint32 { return uint32(r.from.Block) + uint32(len(r.CRCs)) }

// scrubBlocks checks the next blocks that were found.
func (l *Log) scrubBlocks(done func(ScrubStep)) {
	c, blocks, n := &l.scrub, 0, 0
	for n < len(c.found) && (n == 0 || blocks+len(c.found[n].CRCs) <= moveBlocks) {
		blocks += len(c.found[n].CRCs)
		n++
	}
	part := c.found[:n]
	c.found, c.at.Block = c.found[n:], part[n-1].end()
	buf := payload.New(blocks * block.Size)
	var bad []liveRecord
	l.loop.Do(loop.Merge, func() { _, bad, _ = l.readSurvivors(part, buf.Bytes()) }, func() {
		buf.Release()
		if l.err == nil && l.w.closing == nil {
			for i := range bad {
				l.owner.Damaged(bad[i].Record, bad[i].from)
			}
		}
		done(ScrubStep{Data: int64(blocks) * block.Size, Damaged: len(bad)})
	})
}
