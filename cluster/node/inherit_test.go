package node_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// formerStore is the store of --tier-from.
type formerStore struct {
	id        block.StoreID
	away      atomic.Bool
	requested atomic.Int64 // calls of Adopt
}

func (f *formerStore) String() string { return "the former store" }

func (f *formerStore) err() error {
	if f.away.Load() {
		return block.Errorf(block.Unavailable, "the former store is away")
	}
	return nil
}

// Former implements cold.MigratingStore.
func (f *formerStore) Former(context.Context) (block.StoreID, error) { return f.id, f.err() }

// Adopt implements cold.MigratingStore.
func (f *formerStore) Adopt(context.Context, string) error {
	f.requested.Add(1)
	return f.err()
}

// A node says that it is copying from the moment it leads a group whose objects it has not looked for. Other
// nodes do not say so, even if they lead no group.
func TestCopyingFollowsTheLeader(t *testing.T) {
	t.Parallel()
	s, from := newShelf(), &formerStore{id: block.NewUUID()}
	l := newColdLab(t, 3, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	a.everywhere()
	from.away.Store(true)
	for _, m := range l.nodes {
		m.stop()
		m.migratingStore = from
	}
	for _, m := range l.nodes {
		m.start()
	}
	l.add(1, func(m *stateMachine) { m.id, m.cold, m.migratingStore = 4, s, from })
	g, _ := v.Group(0)
	// look returns the leader of g, if there is one, and how many nodes are copying.
	look := func() (leader *stateMachine, copies bool, copying int) {
		for _, m := range l.nodes {
			if m.loop == nil {
				continue
			}
			r := c.tierReport(m.id, wire.Request{Kind: wire.ReqTier})
			if slices.Contains(r.Led, g) {
				leader, copies = m, r.Copying
			}
			if r.Copying {
				copying++
			}
		}
		return leader, copies, copying
	}
	var leader *stateMachine
	var copies bool
	var copying int
	l.eventually("only the leader is copying", func() bool {
		leader, copies, copying = look()
		return copies && copying == 1 && from.requested.Load() > 0
	})
	leader.stop()
	l.eventually("another node leads", func() bool { leader, copies, _ = look(); return leader != nil })
	if !copies {
		t.Error("the new leader says that all is copied")
	}
	from.away.Store(false)
	l.eventually("all is copied", func() bool { _, _, copying = look(); return copying == 0 })
}
