package seglog

import (
	"math/rand/v2"
	"path"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// made returns the number of segment files on the disk.
func (g *rig) made() (n int) {
	g.t.Helper()
	names, err := g.fs.List(path.Join(rigDir, logDir))
	if err != nil {
		g.t.Fatalf("list the segments: %v", err)
	}
	for _, name := range names {
		if strings.HasSuffix(name, ".seg") {
			n++
		}
	}
	return n
}

// checkCapacity fails if there are more files than the capacity allows, or if the log's count of
// them is wrong.
func (g *rig) checkCapacity(most int) {
	g.t.Helper()
	if g.dead() || g.failed != nil {
		return
	}
	if n := g.made(); n > most || n > g.log.filesMade() {
		g.t.Fatalf("%d segments have files, the log counts %d, the capacity is %d", n, g.log.filesMade(), most)
	}
	if ready, possible := g.log.usable(); ready > possible || possible > max(ready, g.segs-g.log.filesMade()+ready) {
		g.t.Fatalf("%d segments are ready, %d possible", ready, possible)
	}
}

// TestCapacityHolds: there are never more segment files than the capacity allows, even when new
// data, survivors, hard states, spares and crashes all need some. A log that opens with a smaller
// capacity than it already uses creates no more.
func TestCapacityHolds(t *testing.T) {
	t.Parallel()
	moved := uint64(0)
	for seed := range uint64(4) {
		segs := minSegments + int(seed)
		rnd := rand.New(rand.NewPCG(seed, 9))
		g := newRig(t, seed, minSegmentBytes, segs)
		g.open()
		g.create(ReplicaKey{1, 1})
		most := segs
		for i := range 120 {
			step(g, rnd.IntN)
			g.checkCapacity(most)
			if i == 90 && segs > minSegments {
				moved += g.log.Stats().Moves
				g.loop.Kill()
				g.segs = minSegments
				g.open()
			}
			if i >= 90 {
				most = max(g.segs, min(most, g.made()))
			}
		}
		g.run(time.Second)
		g.verify()
		g.checkCapacity(most)
		moved += g.log.Stats().Moves
	}
	if moved == 0 {
		t.Error("nothing was collected")
	}
}

// TestHugeDisk: a disk of 100 TB is used completely. If a disk could hold more segments than a
// start looks for, the log creates only as many as that. An existing one beyond them must not be
// ignored.
func TestHugeDisk(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ capacity, want int64 }{
		{100e12, int64(100e12) / DefaultSegmentBytes * DefaultSegmentBytes},
		{1 << 50, MaxSegments * DefaultSegmentBytes},
	} {
		g := newRig(t, 1, DefaultSegmentBytes, int(c.capacity/DefaultSegmentBytes))
		if err := g.tryOpen(); err != nil {
			t.Fatal(err)
		}
		if got := g.log.Space().TotalBytes; got != c.want {
			t.Errorf("of %d bytes %d are used, want %d", c.capacity, got, c.want)
		}
		f, err := g.fs.Open(segmentName(rigDir, MaxSegments+1), vfs.Create, vfs.ClassLog)
		if err != nil {
			t.Fatal(err)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
		if err := g.tryOpen(); err == nil || block.KindOf(err) != block.Unsupported {
			t.Errorf("a log with segment %d opens: %v", MaxSegments+1, err)
		}
	}
}
