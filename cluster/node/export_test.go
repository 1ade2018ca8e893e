package node

import (
	"context"
	"slices"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// ActiveReplica gives a replica on this node the seat of its group, even if another one should have it.
func (n *Node) ActiveReplica(g block.GroupID, id block.ReplicaID) {
	rep := n.held(seglog.ReplicaKey{Group: g, Replica: id})
	n.sit(rep)
	rep.Open()
}

// LoseSender cuts the connection to the sender of a copy at the moment when the copy is complete
// but not durable yet. Call it repeatedly until found is true. Until then it keeps the disk busy
// (held records that), so that the copy cannot become durable between two calls. opens reports a fault: the
// replica is open, or about to be, although the copy is not durable.
func (n *Node) LoseSender(held *bool) (found, opens bool) {
	for _, rep := range n.sorted() {
		progress := n.receiver.Status(rep)
		if progress == nil {
			continue
		}
		d := rep.disk
		applied, _ := rep.state.Applied()
		_, mixed := rep.state.Installing()
		switch {
		case mixed && !d.busy:
			d.busy, *held = true, true
		case progress.Bytes > 0 && !mixed && rep.state.DurablyApplied() < applied:
			if *held {
				d.busy = false
			}
			for _, id := range rep.Others(0) {
				n.receiver.Lost(id)
			}
			return true, rep.opening || rep.group != nil
		}
	}
	return false, false
}

// Demand ends the current attempts of all copies. The next ones need a view at index or later.
func (n *Node) Demand(index uint64) { n.receiver.Demand(index) }

// Refill acts as if a leader had reported that a replica is behind the log of its group.
func (n *Node) Refill(g block.GroupID) { n.receiver.Behind(n.replicas[g], 0, 0) }

// Ordered reports whether an order of a group is being carried out on a disk.
func (n *Node) Ordered(g block.GroupID, d block.DiskID) bool { return n.tasks.busy[taskSlot{g, d}] }

// SavesAges reports whether a disk is writing its file of ages.
func (n *Node) SavesAges() bool {
	return slices.ContainsFunc(n.disks, func(d *disk) bool { return d.ages.writing })
}

// KnowsPolicy reports whether the node has heard of the policy that v has.
func (n *Node) KnowsPolicy(v meta.VolumeMeta) bool { return n.catalog.policies[v.ID] == policyOf(&v) }

// Log returns the log of this node's replica of a group.
func (n *Node) Log(g block.GroupID) raftgroup.Log { return n.replicas[g].log() }

// Run opens and starts a node on its loop. It blocks until the node listens. Its replicas may open
// later: see Node.Ready.
func Run(ctx context.Context, l Loop, cfg Config) (*Node, error) {
	cfg.Loop = l
	n, err := Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	if !l.Call(func() { err = n.Start() }) {
		err = block.Errorf(block.Canceled, "node %d: its loop has stopped", cfg.ID)
	}
	if err != nil {
		return nil, err
	}
	return n, nil
}

// Shutdown stops a node gracefully and waits until it has stopped or ctx ends. If ctx ends first, the
// node may be left as after a crash. The caller must stop the loop.
func Shutdown(ctx context.Context, l Loop, n *Node) error {
	stopped := make(chan error, 1)
	l.Post(func() { n.Stop(func(err error) { stopped <- err }) })
	select {
	case err := <-stopped:
		return err
	case <-ctx.Done():
		return block.Wrap(block.Canceled, ctx.Err(), "stop of node %d", n.ID())
	}
}

// Snapshot returns the node's status. It may be called from any goroutine except the loop's. ok is
// false after the loop has stopped.
func Snapshot(l Loop, n *Node) (s Status, ok bool) {
	ok = l.Call(func() { s = n.Status() })
	return s, ok
}

// KnowsNodes reports whether the node has listed the nodes in the metadata store.
func (n *Node) KnowsNodes() bool { return n.nodes.Ready() }

// ReportAfter gives the first disk an order, and returns what a survey would learn of it at that moment.
func (n *Node) ReportAfter(o wire.ScrubOrder) leaders.DiskReport {
	n.disks[0].scrubber.Order(o)
	return n.disks[0].reportLatency()
}
