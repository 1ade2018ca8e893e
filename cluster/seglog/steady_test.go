package seglog

import (
	"testing"
	"time"
)

// aged returns a log that is filled to that percentage, and whose free space overwrites have used up.
func aged(t *testing.T, segs, percent int) *tight {
	g := newTight(t, 1, segs, (segs-4)*256*percent/100)
	g.fill()
	g.overwrite(len(g.now), false)
	return g
}

// TestCollectionWaitsUntilItMust: under load, the log uses its free space to copy less. When idle, it makes room
// for defragmentation, and then rests.
func TestCollectionWaitsUntilItMust(t *testing.T) {
	t.Parallel()
	g := aged(t, 128, 60)
	before, writes := g.log.Stats(), len(g.now)/2
	g.overwrite(writes, false)
	if moved := g.log.Stats().MoveBlocks - before.MoveBlocks; moved > uint64(writes) {
		t.Errorf("%d writes moved %d blocks", writes, moved)
	}
	idle := func() uint64 {
		for range 10 {
			g.loop.Post(func() { g.log.CollectAhead() })
			g.run(time.Second)
			g.apply()
			g.checkpoint()
		}
		return g.log.Stats().MoveBlocks
	}
	if first, second := idle(), idle(); first != second || !g.log.MayDefragment() {
		t.Errorf("the idle log moves %d more blocks, and has %+v", second-first, g.log.Space())
	}
}

// TestWritesSlowDownBeforeSegmentsRunOut: clients are faster than collection, which has to wait for checkpoints.
// No write waits for more than one of them.
func TestWritesSlowDownBeforeSegmentsRunOut(t *testing.T) {
	t.Parallel()
	g := aged(t, 32, 85)
	// A node has segments of 64 times the size, and a checkpoint every second.
	const turn, checkpointTurns = 250 * time.Microsecond, 64
	var waited, longest int
	began := g.acked
	for i := range 100 * checkpointTurns {
		before := g.acked
		for len(g.blocks)-g.acked < 4 {
			g.write(uint32(g.rnd.IntN(len(g.now))))
		}
		g.run(turn)
		g.apply()
		if i%checkpointTurns == 0 {
			g.checkpoint()
		}
		if waited++; g.acked > before || i < 10*checkpointTurns {
			waited = 0
		}
		longest = max(longest, waited)
	}
	t.Logf("longest wait: %d turns; %d stalls", longest, g.log.Stats().Stalls)
	if longest >= checkpointTurns || g.acked-began < 5000 {
		t.Errorf("%d writes ended, and one waited for %d turns", g.acked-began, longest)
	}
}
