package seglog

import (
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

// scrub reads all segments once, and returns how many bytes that took.
func (g *rig) scrub() (bytes int64) {
	over, busy := false, false
	var at ScrubPosition
	for range 1000 {
		if over {
			return bytes
		}
		if !busy {
			busy = true
			g.loop.Post(func() {
				g.log.Scrub(at, func(s ScrubStep) {
					at, bytes, over, busy = s.Next, bytes+s.Data+s.Headers, s.End, false
				})
			})
		}
		g.run(time.Millisecond)
	}
	g.t.Fatalf("scrubbing does not end: %+v", g.log.scrub)
	return 0
}

// TestScrub: scrubbing finds a rotten block and a rotten header, which nobody has read, and nothing on
// a healthy disk.
func TestScrub(t *testing.T) {
	t.Parallel()
	g, s := filled(t, 0)
	g.index.mends = 1000 // counts down for each rotten record
	bytes := g.scrub()
	live := int64(0)
	for _, x := range g.log.segs {
		if x.state == sealed || x.state == open {
			live += int64(g.log.live(x)) * block.Size
		}
	}
	// The caller sets its rate by the size of the files.
	if bytes < live || bytes > g.log.Space().FileBytes || g.index.mends != 1000 || len(g.log.corrupt) > 0 {
		t.Fatalf("%d bytes read of %d, %d records and %d segments are rotten", bytes, live, 1000-g.index.mends,
			len(g.log.corrupt))
	}

	var at Location
	for _, b := range g.index.now.blocks {
		if b.loc.Segment == s.id {
			at = b.loc
		}
	}
	g.corrupt(s.id, uint32(at.Block), 5)
	g.scrub()
	if g.index.mends != 999 {
		t.Fatalf("%d rotten records were found, want 1", 1000-g.index.mends)
	}

	id, generation := s.id, s.generation
	g.corrupt(id, g.headersOf(s)[1], 70)
	g.scrub()
	for range 8 {
		g.run(100 * time.Millisecond)
		g.checkpoint()
	}
	if s := g.log.segment(id); s.state == sealed && s.generation == generation {
		t.Errorf("the segment with a rotten header was not rewritten: %+v", s)
	}
	g.verify()
}
