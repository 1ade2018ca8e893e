package seglog

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// lose makes writes into segments fail for lack of room after half of their data, although the
// segments have their full size, until back is called.
func (g *rig) lose() (back func()) {
	fs := g.fs
	fs.SetRule(func(c vfs.Call) error {
		if c.Op == vfs.OpWrite && strings.HasSuffix(c.Name, ".seg") {
			return &vfs.Partial{Bytes: c.Len / 2 &^ (block.Size - 1),
				Err: block.Errorf(block.NoSpace, "no space left on device")}
		}
		return nil
	})
	return func() { fs.SetRule(nil) }
}

// TestWritesWaitForRoomThatWasLost: a file system that has promised more space than it has finds no
// room for a write into a segment. The disk has not failed. Waiting writes happen once, when there
// is room, and a crash before that loses nothing that was acknowledged.
func TestWritesWaitForRoomThatWasLost(t *testing.T) {
	t.Parallel()
	for _, crash := range []bool{false, true} {
		g := newRig(t, 3, minSegmentBytes, 12)
		g.open()
		a := ReplicaKey{1, 1}
		g.create(a)
		g.append(a, 11, 5, 10)
		g.run(10 * time.Second) // spares are created and zeroed
		back := g.lose()
		acked := g.reps[a].acked
		g.append(a, 21, 5, 10)
		g.append(a, 31, 5, 10)
		g.run(10 * time.Second)
		if g.failed != nil || g.reps[a].acked != acked || !g.log.Roomless() {
			t.Fatalf("without room: failed %v, %d writes answered, roomless %v", g.failed, g.reps[a].acked-acked,
				g.log.Roomless())
		}
		if crash {
			g.crash(nil)
			g.open()
			continue
		}
		back()
		g.run(2 * time.Second)
		if g.reps[a].acked != acked+2 || g.log.Roomless() {
			t.Errorf("with room again: %d of 2 writes answered, roomless %v", g.reps[a].acked-acked, g.log.Roomless())
		}
		g.close()
		g.open()
	}
}

// TestCloseWithoutRoomThatWasLost: a log closes while it waits for such room, and its disk can be
// used again.
func TestCloseWithoutRoomThatWasLost(t *testing.T) {
	t.Parallel()
	g := newRig(t, 3, minSegmentBytes, 12)
	g.open()
	a := ReplicaKey{1, 1}
	g.create(a)
	g.append(a, 11, 5, 10)
	g.run(10 * time.Second)
	back := g.lose()
	g.append(a, 21, 5, 10)
	g.run(2 * time.Second)
	g.close()
	back()
	g.open()
	g.append(a, g.reps[a].now().last()+1, 5, 10)
	g.run(time.Second)
	if g.reps[a].acked != 1 {
		t.Error("the log takes nothing after it was closed")
	}
}
