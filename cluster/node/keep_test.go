package node_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// newKeepingLab returns a lab of one node that keeps unused objects for 10 hours.
func newKeepingLab(t *testing.T, s *shelf) *lab {
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 300 * time.Millisecond, keep: 10 * time.Hour}
	l.add(1, func(m *stateMachine) { m.cold = s })
	return l
}

// Two snapshots of a chunk are removed 8 hours apart. The object of each is kept for its own 10 hours.
func TestEachObjectIsKeptForTheWholeTime(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newKeepingLab(t, s)
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	first := v.Generation
	var names []string // oldest first
	for i := range 3 {
		c.attach(v, block.Epoch(i+1)).write(0, 0, pattern(i, 100))
		c.orderID++
		l.eventually("all is cold", func() bool { return c.allCold(v.ID) && s.count() == i+1 })
		names = append(names, slices.DeleteFunc(s.names(), func(n string) bool { return slices.Contains(names, n) })...)
		v.Generation++
	}
	l.grow(12 * time.Hour)
	l.grow(12 * time.Hour)
	g, _ := v.Group(0)
	remove := func(snapshot block.Generation, spare uint64) {
		drop := wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
			Type: wire.CmdDrop, Cluster: l.cluster, Volume: v.ID, Epoch: 3, Nonce: 7, Generation: snapshot,
			Layout: v.Layout}}
		l.eventually("the snapshot is removed", func() bool {
			got := c.await(1, drop, nil)
			return got.resp.Status == wire.StatusOK && got.resp.Result.Outcome == wire.OutcomeApplied
		})
		l.eventually("its object is not needed", func() bool { // the order makes the node look at once
			c.order(v.ID)
			objects, _ := c.spare()
			return objects == spare
		})
	}
	remove(first, 1)
	l.grow(8 * time.Hour)
	remove(first+1, 2)
	l.grow(4 * time.Hour)
	l.eventually("the first object is deleted", func() bool { return !s.has(names[0]) })
	l.eventually("the second one is kept", func() bool {
		objects, _ := c.spare()
		return objects == 1 || !s.has(names[1])
	})
	if !s.has(names[1]) {
		t.Fatal("the second object is deleted after 4 hours")
	}
	l.grow(7 * time.Hour)
	l.eventually("the second object is deleted", func() bool { return !s.has(names[1]) })
}

// After a restore, no record names the objects that were uploaded since the backup. A later backup needs them.
func TestOrphansAreKept(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newKeepingLab(t, s)
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	g, _ := v.Group(0)
	_, term := l.termOf(g)
	orphan := fmt.Sprintf("%d/%d-1-ab-7", g, term-1)
	s.lay(orphan, v.ID)
	for range 4 {
		l.grow(2 * time.Hour)
		if found := c.check(v.Groups()); found.Orphans != 1 || !s.has(orphan) {
			t.Fatalf("the orphan is not kept: %+v", found)
		}
	}
	l.grow(3 * time.Hour)
	l.eventually("it is deleted", func() bool { c.check(v.Groups()); return !s.has(orphan) })
}
