package seglog

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

// gather copies everything that the index points at, and reports whether the copy is complete.
func (g *rig) gather() (ended bool) {
	var blocks []Move
	for id := SegmentID(1); int(id) <= len(g.log.segs); id++ {
		g.index.Find(id, func(found []Move) { blocks = append(blocks, found...) })
	}
	g.run(0)
	slices.SortFunc(blocks, func(a, b Move) int { return cmp.Compare(a.Block, b.Block) })
	g.loop.Post(func() {
		release := g.log.Pin()
		if !g.log.Defragment(blocks, func() {
			release()
			ended = true
		}) {
			g.t.Fatalf("the log is busy: %+v", g.log.Space())
		}
	})
	g.run(time.Second)
	return ended
}

// scatteredRig returns a log with live blocks in several segments, the open one among them.
func scatteredRig(t *testing.T, seed uint64) (*rig, ReplicaKey) {
	g := newRig(t, seed, minSegmentBytes, 40)
	g.open()
	k := ReplicaKey{1, 1}
	g.create(k)
	for range 12 {
		g.append(k, g.reps[k].now().last()+1, 5, 6)
		g.run(2 * time.Millisecond)
	}
	g.apply(k)
	return g, k
}

// TestGatherLeavesClaims: blocks that a replica may still need as entries are not copied (L7). Once
// the log is truncated, all blocks are copied, in order.
func TestGatherLeavesClaims(t *testing.T) {
	g, k := scatteredRig(t, 1)
	if ended := g.gather(); !ended || g.log.Stats().Moves > 0 {
		t.Fatalf("ended: %v, %d records copied from segments with claims", ended, g.log.Stats().Moves)
	}
	g.checkpoint()
	g.truncate(k, 0)
	g.run(time.Second)
	blocks := len(g.index.now.blocks)
	if ended := g.gather(); !ended || g.index.moved < blocks {
		t.Fatalf("ended: %v, %d of %d blocks copied", ended, g.index.moved, blocks)
	}
	if read := g.log.BackgroundReadBytes(); read < uint64(blocks)*block.Size {
		t.Errorf("%d bytes count as read for %d blocks", read, blocks)
	}
	places := make([]Location, 0, blocks)
	for at := range g.index.now.blocks {
		places = append(places, g.index.now.blocks[at].loc)
	}
	segments := map[SegmentID]bool{}
	for _, at := range places {
		segments[at.Segment] = true
	}
	if most := blocks*2/int(g.log.segmentBlocks()) + 2; len(segments) > most {
		t.Errorf("%d blocks lie in %d segments", blocks, len(segments))
	}
	g.checkpoint()
	g.run(time.Second)
	g.verify()
	g.close()
	g.open()
	g.verify()
}

// TestGatherAndCrash cuts the power at each call of the disk while blocks are being copied.
func TestGatherAndCrash(t *testing.T) {
	for n := 0; ; n++ {
		g, k := scatteredRig(t, uint64(n))
		g.checkpoint()
		g.truncate(k, 0)
		g.run(time.Second)
		g.killAt(n)
		ended := g.gather()
		if !g.dead() {
			if !ended || n < 5 {
				t.Errorf("ended: %v, after %d calls", ended, n)
			}
			return
		}
		g.crash(rand.New(rand.NewPCG(uint64(n), 1)))
		g.open()
		g.verify()
		g.append(k, g.reps[k].now().last()+1, 5, 6)
		g.run(time.Second)
		g.apply(k)
		g.checkpoint()
		g.run(time.Second)
		g.verify()
	}
}
