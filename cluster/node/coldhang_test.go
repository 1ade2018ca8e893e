package node_test

import (
	"bytes"
	"context"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// While the object store hangs, the reads that wait for it must hold nothing that others need. Hot
// reads are answered although more reads wait than a disk serves at once. Clients write more than
// the disk holds, so segments that were in use when the reads began must be used again.
func TestHangingStoreHoldsUpNothingElse(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 64 << 20, age: 300 * time.Millisecond, logBytes: 16 << 20}
	l.add(1, func(m *stateMachine) { m.cold = s })
	v := l.volume("demo", 64<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 256))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	lose := make(chan bool)
	defer close(lose)
	s.mu.Lock()
	s.lose = lose
	s.mu.Unlock()

	const reads = 72 // of 1 MiB; a disk serves 64 MiB at once
	for i := range reads {
		q := a.request(wire.ReqRead, 0)
		q.Count = 256
		c.send(1, q, nil)
		l.eventually("the read waits", func() (waits bool) {
			m := l.nodes[0]
			m.loop.Call(func() { waits = m.node.Status().ColdReads == i+1 })
			return waits
		})
	}
	for n := range 80 {
		l.eventually("data are written over", func() bool {
			st := a.put(4 + n%8)
			if st == wire.StatusNoSpace {
				t.Fatalf("after %d MiB, the disk is full", n)
			}
			return st == wire.StatusOK
		})
	}
	if got := a.read(1, 1, 0, 256); !bytes.Equal(got, pattern(4, 256)) {
		t.Error("hot data read wrong")
	}
}
