package raftgroup_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// A replica is closed and opened again while its vote is in flight to the disk. This happens after
// a refused copy. It must not send that vote before it is durable.
func TestAVoteOutlivesTheReopening(t *testing.T) {
	c := newCluster(t, 21, 3, 1, raftgroup.Limits{})
	old := c.elect(1)
	c.ok(c.propose(old, 1, 1))
	c.agree(1)
	candidate, voter := c.procs[old.id%3], c.procs[(old.id+1)%3]
	asked := false
	voter.heard = func(from block.NodeID, m *transport.Message) bool {
		if kindOf(m) != msgVote || asked {
			return true
		}
		asked = true
		again := transport.Message{Type: m.Type, Header: bytes.Clone(m.Header)}
		voter.logs[1].stuck = true
		voter.loop.After(time.Millisecond, func() {
			voter.host.Group(1).Close()
			voter.open(1)
			voter.loop.After(50*time.Millisecond, func() { voter.host.Receive(from, again) })
		})
		return true
	}
	old.heard = func(_ block.NodeID, m *transport.Message) bool { return kindOf(m) != msgVote }
	old.loop.Post(func() { old.host.Group(1).TransferLeader(block.ReplicaID(candidate.id)) })
	c.until("a question for the vote", time.Second, func() bool { return asked })
	c.world.RunFor(100 * time.Millisecond)
	if g := candidate.host.Group(1); g.Leading() {
		t.Fatalf("node %d leads term %d by a vote that is not on the disk: %+v", candidate.id, g.Term(),
			voter.disks[1].hard)
	}
}

// hanging is the loop of a disk that hangs.
type hanging struct {
	loop.Loop
	held      []func()
	responses bool
}

// Do implements loop.Loop.
func (h *hanging) Do(c loop.Class, work, done func()) {
	if h.responses {
		h.Loop.Do(c, work, done)
		return
	}
	h.held = append(h.held, func() { h.Loop.Do(c, work, done) })
}

// Two replicas of a group open at once, and the disk of one hangs. When it answers at last, that
// replica finds its place taken.
func TestOpeningBesideADiskThatHangs(t *testing.T) {
	c := newCluster(t, 27, 3, 1, raftgroup.Limits{})
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
	p := c.procs[0]
	hung := &hanging{Loop: p.loop}
	ended := map[block.ReplicaID]error{}
	open := func(id block.ReplicaID, l loop.Loop, d *diskWrites) {
		m := d.checkpoint.clone()
		p.host.Open(raftgroup.GroupConfig{Group: 1, Replica: id, Loop: l, Log: newLog(p, d), State: &m},
			func(_ *raftgroup.Group, err error) { ended[id] = err })
	}
	p.loop.Post(func() {
		p.host.Group(1).Close()
		open(1, hung, p.disks[1])
	})
	c.until("the disk is read", time.Second, func() bool { return len(hung.held) > 0 })
	conf := raftgroup.NewConf(firstMembers(3))
	p.loop.Post(func() { open(9, p.loop, newDisk(conf.Append(nil))) })
	c.until("the other replica is open", time.Second, func() bool { _, is := ended[9]; return is })
	second := p.host.Group(1)
	if ended[9] != nil || second == nil {
		t.Fatalf("beside a disk that hangs: %v", ended[9])
	}
	p.loop.Post(func() {
		hung.responses = true
		for _, do := range hung.held {
			do()
		}
	})
	c.until("the first one has ended", time.Second, func() bool { _, is := ended[1]; return is })
	if !errors.Is(ended[1], block.Exists) || p.host.Group(1) != second {
		t.Errorf("after its disk answered: %v", ended[1])
	}
}
