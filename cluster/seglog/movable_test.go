package seglog

import (
	"testing"
	"time"
)

// TestMovable: a new entry claims the open segment, but holds back only its own blocks (L7).
func TestMovable(t *testing.T) {
	g, k := scatteredRig(t, 1)
	g.checkpoint()
	g.truncate(k, 0)
	g.run(time.Second)
	old := map[Location]bool{}
	for _, b := range g.index.now.blocks {
		old[b.loc] = true
	}
	for range 12 {
		g.append(k, g.reps[k].now().last()+1, 1, 6)
		g.run(2 * time.Millisecond)
	}
	g.apply(k)
	shared := false
	for _, b := range g.index.now.blocks {
		if g.log.Movable(k, b.loc) != old[b.loc] {
			t.Errorf("the block at %v is truncated: %v", b.loc, old[b.loc])
		}
		shared = shared || old[b.loc] && g.log.segment(b.loc.Segment).claims > 0
	}
	if !shared || !g.gather() {
		t.Fatal("no truncated block was copied out of a claimed segment")
	}
	g.close()
	g.open()
	g.verify()
}
