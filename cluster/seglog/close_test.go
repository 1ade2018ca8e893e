package seglog

import (
	"errors"
	"math/rand/v2"
	"testing"
	"time"

	"firn.io/firn/internal/loop"
)

// TestCloseOfAFailedDisk: other work has made the disk fail while it is still busy with a batch. A
// log closed then ends when the batch does.
func TestCloseOfAFailedDisk(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 12)
	if err := g.tryOpen(); err != nil {
		t.Fatal(err)
	}
	takes := time.Millisecond
	g.loop = g.world.NewLoop(func(loop.Class, *rand.Rand) time.Duration { return takes })
	g.start()
	k := ReplicaKey{1, 1}
	g.create(k)
	g.run(5 * time.Second) // until the log is idle and has no timer set
	takes = time.Second
	g.append(k, 11, 5, 1)
	g.run(time.Millisecond)
	takes = time.Millisecond
	closed := false
	g.loop.Post(func() { g.log.fail(errors.New("input/output error")) })
	g.run(100 * time.Millisecond)
	if g.failed == nil || !g.log.w.busy {
		t.Fatalf("failed: %v, a batch is on its way: %v", g.failed, g.log.w.busy)
	}
	g.loop.Post(func() { g.log.Close(func(error) { closed = true }) })
	g.run(time.Minute)
	if !closed {
		t.Error("the log does not close")
	}
}

// TestNothingIsAskedAfterClose: the index is closed after the log. A log that was waiting for room
// must not call the index after that.
func TestNothingIsAskedAfterClose(t *testing.T) {
	t.Parallel()
	g := newRig(t, 1, minSegmentBytes, 12)
	g.open()
	a, b := ReplicaKey{1, 1}, ReplicaKey{2, 1}
	g.create(a)
	g.create(b)
	for range 5 {
		g.grown(a, 5, 10)
		g.run(time.Millisecond)
	}
	index := &counting{Owner: pinned{1: true}}
	g.log.owner = index
	g.write(a, Write{Truncate: &EntryID{60, 5}})
	for range 100 {
		g.grown(b, 5, 10)
		g.run(time.Millisecond)
	}
	g.run(10 * time.Second) // writes are slowed first
	if !g.log.Stalled(0) {
		t.Fatal("the script must fill the disk")
	}
	asked := 0
	g.loop.Post(func() { g.log.Close(func(error) { asked, index.requested = index.requested, 0 }) })
	g.run(time.Second)
	if asked == 0 || index.requested > 0 {
		t.Errorf("asked %d times before, %d times after", asked, index.requested)
	}
}
