package cluster

import (
	"context"
	"errors"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// fillWindow fills the window with writes to the first group, which get no answer while s.script is set.
func (s *scripted) fillWindow(a *Attachment) {
	s.script = func(q requested) bool { return q.req.Group == a.stream(0).group.id }
	for i := range block.Index(minWindow / block.Size) {
		s.write(a, 0, i, 1)
	}
}

func TestAStuckGroupHoldsUpOnlyItsOwnWrites(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.fillWindow(a)
	same, other := s.write(a, 0, 1000, 1), s.write(a, 1, 0, 1)
	if s.RunFor(overdueAfter + 2*tickEvery); same.ended || !other.ended {
		t.Fatalf("in the same group: %+v; in another: %+v", same, other)
	}
	s.script = nil
	s.RunFor(10 * time.Second)
	if w := a.writes; !same.ended || w.used != 0 || len(w.sent)+len(w.overdue)+len(w.waiting) > 0 {
		t.Errorf("%+v, with the window %+v", same, w)
	}
}

func TestWaitingWritesEndUnsent(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.fillWindow(a)
	caller, leave := context.WithCancel(t.Context())
	givenUp, detached := s.writeFor(caller, a, 1, 0, 1), s.write(a, 1, 1, 1)
	leave()
	if s.RunFor(2 * tickEvery); !errors.Is(givenUp.err, block.Canceled) || detached.ended {
		t.Fatalf("%+v, %+v", givenUp, detached)
	}
	if !a.inFlightBeyond(block.ChunkBytes) {
		t.Error("a shrink would not wait for the write")
	}
	s.loop.Post(func() { a.Close(func(error) {}) })
	if s.RunFor(tickEvery); !errors.Is(detached.err, block.Canceled) || a.stream(1).next != 1 {
		t.Errorf("%+v; the next opSeq is %d", detached, a.stream(1).next)
	}
}

func TestLimitsReachTheOwner(t *testing.T) {
	s := newScripted(t, 1<<30)
	set := func(iops int64) {
		if _, err := meta.SetPolicy(t.Context(), s.store, "vol", meta.Policy{IOPS: &iops}); err != nil {
			t.Fatal(err)
		}
	}
	s.script = func(q requested) bool { // in the middle of the attach
		s.script = nil
		set(100)
		s.after(500*time.Millisecond, func() { s.peace(q) })
		return true
	}
	a := s.attach()
	seen := a.Geometry().Limits
	if seen.IOPS != 100 {
		t.Errorf("after the attach: %+v", seen)
	}
	a.Watch(func() { seen = a.Geometry().Limits }, func(error) {})
	set(0)
	s.until("the end of the limit", func() bool { return seen.IOPS == 0 })
}
