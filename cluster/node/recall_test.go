package node_test

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

// recall orders a volume back from the object store. It returns how many chunks are left, and why a
// node refuses or makes no progress.
func (c *client) recall(v block.VolumeID, id block.Nonce) (left int, why string) {
	c.l.t.Helper()
	for _, m := range c.l.nodes {
		r := c.tierReport(m.id, wire.Request{Kind: wire.ReqRecall, Volume: v, Nonce: id})
		why += r.Refused + r.Stalled
		for _, tv := range r.Volumes {
			if tv.Volume == v {
				left += tv.Left
			}
		}
	}
	return left, why
}

// A cold volume comes back by order, including what was overwritten in the meantime. After that,
// the object store holds nothing of it, and every replica reads without the store.
func TestRecallByOrder(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 3, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for ch := range block.Chunk(8) {
		a.write(ch, 3, pattern(int(ch), 200))
	}
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	a.write(5, 10, pattern(99, 1))
	l.eventually("the store has nothing", func() bool {
		left, why := c.recall(v.ID, 77)
		if why != "" {
			t.Fatal(why)
		}
		return left == 0 && s.count() == 0
	})
	s.set(block.Errorf(block.Unavailable, "the shelf was sold"))
	for ch := range block.Chunk(8) {
		want := pattern(int(ch), 200)
		if ch == 5 {
			copy(want[7*block.Size:], pattern(99, 1))
		}
		for _, m := range l.nodes {
			if got := a.read(m.id, ch, 3, 200); !bytes.Equal(got, want) {
				t.Fatalf("chunk %d reads wrong on node %d", ch, m.id)
			}
		}
	}
}

// Of two orders in opposite directions, the later one wins, and the sender of the earlier one
// learns that.
func TestRecallEndsAnOrder(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	c.orderID = 1
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	l.eventually("it is back", func() bool {
		left, why := c.recall(v.ID, 2)
		return left == 0 && why == "" && s.count() == 0
	})
	r := c.tierReport(1, wire.Request{Kind: wire.ReqTier, Volume: v.ID, Nonce: 1})
	if !strings.Contains(r.Refused, "a later command") {
		t.Errorf("the older order is answered %+v", r)
	}
	c.orderID = 3
	l.eventually("all is cold again", func() bool { return c.allCold(v.ID) })
}

// No blocks are recalled while a node runs a build that does not support it.
func TestRecallNeedsAllNodes(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	old := meta.NodeMeta{V: 1, ID: 9, Addr: "node9", Level: feature.ColdData.GroupLevel(), Store: s.id}
	if _, err := l.meta.Client().Txn(l.ctx,
		meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(9), meta.EncodeNode(old), 0)}}); err != nil {
		t.Fatal(err)
	}
	l.eventually("the older build is told", func() bool {
		_, why := c.recall(v.ID, 7)
		return strings.Contains(why, "node 9 runs an older build")
	})
}

// The recall of a volume that does not fit is refused as a whole.
func TestRecallNeedsRoom(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 96 << 20, age: 300 * time.Millisecond}
	l.add(1, func(m *stateMachine) { m.cold = s })
	v := l.volume("demo", 64<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for ch := range block.Chunk(16) {
		for b := block.Index(0); b < block.BlocksPerChunk; b += 256 {
			a.write(ch, b, pattern(int(ch), 256))
		}
		if ch%4 == 3 { // to keep the disk from filling up
			c.orderID++
			l.eventually("all is cold", func() bool { return c.allCold(v.ID) && l.live() == 0 })
		}
	}
	l.eventually("the want of room is told", func() bool {
		_, why := c.recall(v.ID, 77)
		return strings.Contains(why, "the volume needs 64 MiB there")
	})
	l.setPolicy("demo", meta.Policy{QuotaBytes: new(int64(64 << 20))})
	if _, why := c.recall(v.ID, 78); !strings.Contains(why, "quota of 64 MiB") {
		t.Errorf("a recall beyond the quota: %q", why)
	}
}

// Chunks that are read from the object store in two consecutive periods come back by themselves. Chunks that
// are scanned once do not.
func TestOftenReadComesBack(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for ch := range block.Chunk(2) {
		a.write(ch, 0, pattern(int(ch), 200))
	}
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	l.ahead.Add(int64(time.Hour)) // the order has expired
	a.read(1, 0, 0, 16)
	a.read(1, 1, 0, 200)
	l.ahead.Add(int64(11 * time.Minute))
	a.read(1, 0, 32, 16) // another frame, since the first one is cached
	recalled := func() (bytes uint64) {
		l.nodes[0].loop.Call(func() { bytes = l.nodes[0].node.Status().Counters.Recalled })
		return bytes
	}
	l.eventually("chunk 0 is back", func() bool { return recalled() == 200*block.Size })
	s.set(block.Errorf(block.Unavailable, "the shelf fell down"))
	if got := a.read(1, 0, 0, 200); !bytes.Equal(got, pattern(0, 200)) {
		t.Error("it reads wrong")
	}
}

// A recall that finds an object missing reports the lost range, as a read does.
func TestRecallOfALostObject(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 8, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	if err := s.do(func() { clear(s.objects) }); err != nil {
		t.Fatal(err)
	}
	l.eventually("the loss is told", func() bool {
		r := c.tierReport(1, wire.Request{Kind: wire.ReqRecall, Volume: v.ID, Nonce: 77})
		return len(r.Lost) == 1 && r.Lost[0].Volume == v.ID && r.Lost[0].Offset == 8*block.Size &&
			r.Lost[0].Bytes == 100*block.Size
	})
}

// What only a snapshot sees stays on the disks while a node runs a build that would halt at its move.
func TestSnapshotsMoveOnceAllNodesKnowHow(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	v := l.volume("demo", 32<<20)
	c := newClient(l)
	register := func(level uint32) {
		other := meta.NodeMeta{V: 1, ID: 9, Addr: "node9", Level: level, Store: s.id}
		if _, err := l.meta.Client().Txn(l.ctx,
			meta.Txn{Then: []meta.Op{meta.Put(meta.NodeKey(9), meta.EncodeNode(other), 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	register(0)
	l.eventually("the node is known", func() bool { return c.hasProblem(v.ID, "node 9 runs an older build") })
	register(feature.Snapshots.GroupLevel())
	a := c.attach(v, 1)
	a.write(0, 0, pattern(1, 100))
	a.v.Generation++
	a.write(0, 0, pattern(2, 100))
	c.orderID++
	l.eventually("the volume is cold", func() bool { return c.allCold(v.ID) && l.live() <= 100*block.Size })
	if s.count() != 1 || l.live() != 100*block.Size {
		t.Errorf("%d objects, and %d bytes on the disk", s.count(), l.live())
	}
	register(feature.ColdSnapshots.GroupLevel())
	l.eventually("the snapshot is cold", func() bool { return c.allCold(v.ID) && l.live() == 0 })
}
