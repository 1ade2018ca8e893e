package seglog

import (
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// scrubProgress records how far Scrub has come.
type scrubProgress struct {
	running    bool
	last       SegmentID    // segments up to this one have been read
	segment    *segment     // the segment being read, or nil
	generation uint64       // generation of segment when Scrub began to read it
	next       uint32       // block of the next header in segment
	named      bool         // all headers have been read
	found      []liveRecord // live blocks that the headers read so far describe, not checked yet
}

// Scrub reads the next few blocks of data from the disk, and checks them. Repeated calls go through
// all sealed segments, over and over, and skip blocks that the index no longer points at. Rotten
// blocks are reported to Owner.Damaged, and segments with rotten headers are rewritten.
//
// done gets the approximate number of bytes that were read. round is set once all segments have
// been read.
func (l *Log) Scrub(done func(bytes int64, round bool)) {
	c := &l.scrub
	if c.running || l.err != nil || l.w.closing != nil {
		done(0, false)
		return
	}
	s := c.segment
	if s == nil || s.state != sealed || s.generation != c.generation || c.named && len(c.found) == 0 {
		s = l.nextToScrub()
		*c = scrubProgress{segment: s}
		if s == nil {
			done(0, true)
			return
		}
		c.last, c.generation = s.id, s.generation
	}
	c.running = true
	release := l.Pin()
	ended := func(bytes int64) {
		release()
		c.running = false
		done(bytes, false)
	}
	if len(c.found) > 0 {
		l.scrubBlocks(ended)
	} else {
		l.scrubHeaders(s, ended)
	}
}

func (l *Log) nextToScrub() *segment {
	for _, s := range l.segs {
		if s.id > l.scrub.last && s.state == sealed && !s.corrupt && l.live(s) > 0 {
			return s
		}
	}
	return nil
}

// scrubHeaders reads the next headers of a segment, and finds the live blocks that they describe.
func (l *Log) scrubHeaders(s *segment, done func(bytes int64)) {
	c, f := &l.scrub, s.file
	from, generation := c.next, c.generation
	var step victimStep
	l.loop.Do(loop.Merge, func() {
		if from == 0 {
			_ = f.DropCache() // clients' reads may have left the segment in the page cache
		}
		step = l.readHeaders(f, s.id, generation, from)
	}, func() {
		if l.err == nil && l.w.closing == nil && s.state == sealed && s.generation == generation {
			for i := range step.batches {
				l.findLive(&c.found, s, &step.batches[i])
			}
			c.next, c.named = step.next, step.end
			if step.broken {
				l.noteCorruption(s)
				l.gc.check = true
				l.collect()
			}
		}
		done(int64(len(step.batches)) * block.Size)
	})
}

// scrubBlocks checks the next blocks that were found.
func (l *Log) scrubBlocks(done func(bytes int64)) {
	c, blocks, n := &l.scrub, 0, 0
	for n < len(c.found) && (n == 0 || blocks+len(c.found[n].CRCs) <= moveBlocks) {
		blocks += len(c.found[n].CRCs)
		n++
	}
	part := c.found[:n]
	c.found = c.found[n:]
	buf := payload.New(blocks * block.Size)
	var bad []liveRecord
	l.loop.Do(loop.Merge, func() { _, bad, _ = l.readSurvivors(part, buf.Bytes()) }, func() {
		buf.Release()
		if l.err == nil && l.w.closing == nil {
			for i := range bad {
				l.owner.Damaged(bad[i].Record, bad[i].from)
			}
		}
		done(int64(blocks) * block.Size)
	})
}
