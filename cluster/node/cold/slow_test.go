package cold

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// trickle is a store that sends something all the time, until it is dead.
type trickle struct {
	Store
	heard uint64
	dead  bool
}

func (s *trickle) Heard() uint64 {
	if !s.dead {
		s.heard++
	}
	return s.heard
}

// TestSlowStoreIsNotDead: a read takes minutes. The store counts as in trouble only once nothing
// arrives.
func TestSlowStoreIsNotDead(t *testing.T) {
	w := loop.NewWorld(1)
	s := &trickle{}
	n := tierOf(w.NewLoop(nil), s)
	c := &n.coldReads
	c.flights[frameOf{"o", 0}] = &coldFlight{since: n.loop.Now()}
	run := func(d time.Duration) {
		for range d / time.Second {
			w.RunFor(time.Second)
			c.maintain(n.loop.Now())
		}
	}
	if run(2 * time.Minute); c.trouble != nil {
		t.Errorf("a slow store: %v", c.trouble)
	}
	s.dead = true
	if run(2 * coldSilence); c.trouble == nil || n.offloader.problem == nil {
		t.Error("a store that has become silent does not count as in trouble")
	}
}

// TestReliefLastsAsLongAsUploads: between two uploads over a slow link, the store still relieves full
// disks.
func TestReliefLastsAsLongAsUploads(t *testing.T) {
	k := Tier{offloader: offloader{relievedAt: 1, took: 40 * time.Second}}
	if now := k.offloader.relievedAt.Add(50 * time.Second); !k.Relieves(now) {
		t.Error("during an upload that takes no longer than the last one, writes are refused")
	}
	if now := k.offloader.relievedAt.Add(2 * time.Minute); k.Relieves(now) {
		t.Error("a store that takes nothing any more counts as relief")
	}
}

// hanging is a loop whose blocking work never ends.
type hanging struct{ loop.Loop }

func (l hanging) Do(_ loop.Class, work, _ func()) { work() }

// turns is a store that notes what is asked.
type turns struct {
	trickle
	requested []string
}

func (s *turns) Read(_ context.Context, name string, _ []block.ColdFrame) ([][]byte, error) {
	s.requested = append(s.requested, name)
	return nil, nil
}

// TestReadsTakeTurns: many reads wait for a slow store, far longer than one would wait for a dead one.
// They are sent in their order.
func TestReadsTakeTurns(t *testing.T) {
	w := loop.NewWorld(1)
	s := &turns{}
	n := tierOf(hanging{w.NewLoop(nil)}, s)
	n.Start(t.Context(), nil, nil)
	c := &n.coldReads
	c.width.Now = 1
	c.flights[frameOf{"first", 0}] = &coldFlight{since: n.loop.Now()}
	var want []string
	for i := range 5 {
		want = append(want, fmt.Sprint(i))
		r := &coldRead{tier: n, since: n.loop.Now(),
			Read: Read{Parts: []Part{{object: want[i], frames: []block.ColdFrame{{}}}}}}
		r.next()
	}
	for i := range want {
		for range 20 {
			w.RunFor(time.Second)
			c.maintain(n.loop.Now())
			c.pump() // nobody's turn
		}
		if len(c.ready) != len(want)-i {
			t.Fatalf("%d reads wait, want %d", len(c.ready), len(want)-i)
		}
		clear(c.flights)
		c.pump()
	}
	if !slices.Equal(s.requested, want) {
		t.Errorf("objects are read in the order %v", s.requested)
	}
}
