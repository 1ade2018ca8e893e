package node

import (
	"log/slog"
	"testing"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// TestOpensAfterAnother: the holder of a seat opens while another replica on its disk still waits to be
// closed. That does not halt it.
func TestOpensAfterAnother(t *testing.T) {
	n := &Node{loop: loop.NewWorld(1).NewLoop(nil), replicas: map[block.GroupID]*replica{},
		cfg: Config{Log: slog.New(slog.DiscardHandler)}}
	n.tasks = newReplicaTasks(n)
	rep := &replica{node: n, disk: &disk{node: n}, key: seglog.ReplicaKey{Group: 1, Replica: 2}, opening: true}
	n.setActiveReplica(1, rep)
	rep.opened(nil, block.Errorf(block.Exists, "another replica of the group is open"))
	if rep.halted != nil || rep.opening {
		t.Errorf("halted: %v, opening %v", rep.halted, rep.opening)
	}
}

// TestWaitingRequestsAreBounded: the requests that wait for the loop of a disk use a bounded amount of
// memory. Further ones are refused as busy.
func TestWaitingRequestsAreBounded(t *testing.T) {
	world := loop.NewWorld(1)
	l := world.NewLoop(nil)
	n := &Node{loop: l, cfg: Config{Wire: l}, replicas: map[block.GroupID]*replica{}}
	d := &disk{node: n, loop: l, counters: new(Counters)}
	d.out = newOutbox(d)
	n.setActiveReplica(1, &replica{node: n, disk: d})
	peer, buf := &responsesOf{got: map[wire.Status]int{}}, payload.New(256*block.Size)
	header := wire.AppendRequest(nil, &wire.Request{Kind: wire.ReqRead, Group: 1, Count: 1})
	const fit = maxArrivedBytes / (256*block.Size + 1) // with their headers
	l.Post(func() {
		for range 2 * fit {
			n.Receive(peer, transport.Message{Type: transport.TypeRequest, Header: header,
				Payloads: []*payload.Buf{buf.Retain()}})
		}
		if d.arrived.Load() > maxArrivedBytes {
			t.Errorf("%d bytes wait", d.arrived.Load())
		}
	})
	for world.Step() {
	}
	if peer.got[wire.StatusBusy] != fit || peer.got[wire.StatusNotReady] != fit || d.arrived.Load() != 0 {
		t.Errorf("answers %v, %d bytes still wait", peer.got, d.arrived.Load())
	}
}

// TestDiskClosesWhenUnused: a disk that is to be closed begins new work before the node's loop hears
// that the old work has ended. The disk closes when that work has ended too, and only once.
func TestDiskClosesWhenUnused(t *testing.T) {
	world := loop.NewWorld(1)
	l := world.NewLoop(nil)
	d := &disk{node: &Node{loop: l, cfg: Config{Wire: l}}, loop: l}
	worked, closed := 0, 0
	work := func(done func()) { d.serve(loop.DiskRead, func() { worked++ }, done) }
	l.Post(func() {
		work(func() { l.Post(func() { work(func() {}) }) })
		d.loaded = func() {
			if closed++; worked != 2 || d.loading != 0 {
				t.Errorf("closed after %d pieces of work, %d are under way", worked, d.loading)
			}
		}
		d.unused()
	})
	for world.Step() {
	}
	if closed != 1 {
		t.Errorf("closed %d times", closed)
	}
}
