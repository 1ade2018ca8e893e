//go:build system || long

package node_test

import (
	"context"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// TestFullDiskAndAnIdleStore: a disk is full, and its node has an object store that may not be used
// for this data. Meanwhile another volume is being overwritten. New data must be refused in the
// end, instead of waiting forever.
func TestFullDiskAndAnIdleStore(t *testing.T) {
	t.Parallel()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 128 << 20, age: 300 * time.Millisecond}
	l.add(1, func(m *stateMachine) { m.cold = newShelf() })
	mine, greedy := l.volume("mine", 64<<20), l.volume("greedy", 1<<30)
	l.setTier("mine", -1)
	l.setTier("greedy", -1)
	c := newClient(l)
	a, b := c.attach(mine, 1), c.attach(greedy, 1)
	const size = 8
	for n := range size {
		if st := a.put(n); st != wire.StatusOK {
			t.Fatalf("a write to an empty disk: %v", st)
		}
	}
	taken, over := 0, 0
	l.eventually("new data are refused", func() bool {
		if a.put(over%size) == wire.StatusOK {
			over++
		}
		st := b.put(taken)
		if st == wire.StatusOK {
			taken++
		}
		return st == wire.StatusNoSpace
	})
}
