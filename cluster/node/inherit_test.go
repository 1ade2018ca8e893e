package node_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/cluster/meta"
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

// A start without the former store would refuse the new one until the catalog has its id.
func TestCopyingLastsUntilTheCatalogKnows(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c, m, from := newClient(l), l.nodes[0], &formerStore{id: s.id}
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	m.stop()
	catalog := &refusingCatalog{}
	_ = s.do(func() { s.id = block.NewUUID(); catalog.text = s.id.String() })
	m.migratingStore, m.meta = from, func(real meta.Store) meta.Store { catalog.Store = real; return catalog }
	m.start()
	copying := func() bool { return c.tierReport(m.id, wire.Request{Kind: wire.ReqTier}).Copying }
	l.eventually("the node has tried several times to record the id", func() bool {
		if !copying() {
			t.Fatal("the node says that it needs the former store no more")
		}
		return from.requested.Load() > 0 && catalog.refused.Load() > 3
	})
	catalog.accepts.Store(true)
	l.eventually("all is copied", func() bool { return !copying() })
}

// refusingCatalog refuses transactions that write a text, until accepts is set.
type refusingCatalog struct {
	meta.Store
	text    string
	accepts atomic.Bool
	refused atomic.Int64
}

// Txn implements meta.Store.
func (c *refusingCatalog) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	if !c.accepts.Load() && strings.Contains(fmt.Sprintf("%x", t.Then), fmt.Sprintf("%x", c.text)) {
		c.refused.Add(1)
		return meta.TxnResult{}, block.Errorf(block.Unavailable, "the catalog is away")
	}
	return c.Store.Txn(ctx, t)
}
