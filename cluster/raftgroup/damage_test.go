package raftgroup_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// A disk has lost acknowledged entries. The replica must halt, even if other messages arrive
// together with the one that reveals the loss.
func TestLostEntriesHaltTheReplica(t *testing.T) {
	c := newCluster(t, 22, 3, 1, raftgroup.Limits{})
	l := c.elect(1)
	for range 10 {
		c.ok(c.propose(l, 1, 1))
	}
	c.agree(1)
	p := c.procs[l.id%3]
	p.crash()
	d := p.disks[1]
	d.ents = d.ents[:3]
	d.hard.Commit = d.first
	var beat *transport.Message // held back until an append comes
	p.heard = func(from block.NodeID, m *transport.Message) bool {
		switch {
		case m.Type == transport.TypeHeartbeat && from == l.id:
			beat = &transport.Message{Type: m.Type, Header: bytes.Clone(m.Header)}
			return false
		case kindOf(m) == msgApp && beat != nil:
			p.host.Receive(from, *m)
			p.host.Receive(from, *beat)
			*m = transport.Message{}
			return false
		}
		return true
	}
	p.start()
	c.until("the replica is open", time.Second, func() bool { return p.opened > 0 })
	c.until("a heartbeat", time.Second, func() bool { return beat != nil })
	c.ok(c.propose(l, 1, 1))
	c.until("a halt", 5*time.Second, func() bool { return len(p.failed) > 0 })
	if k := block.KindOf(p.failed[0]); k != block.Corrupt {
		t.Errorf("it halted with kind %v: %v", k, p.failed[0])
	}
}

// A bit flips on the way to a follower. The follower must acknowledge only what the gateway sent
// (W1).
func TestAPayloadThatRottedOnTheWay(t *testing.T) {
	for _, blocks := range []int{2, 2 * loop.InlineSum / block.Size} {
		t.Run(fmt.Sprint(blocks), func(t *testing.T) { corruptOnTheWay(t, blocks) })
	}
}

func corruptOnTheWay(t *testing.T, blocks int) {
	c := newCluster(t, 23, 3, 1, raftgroup.Limits{})
	l := c.elect(1)
	c.ok(c.propose(l, 1, 1))
	flipped := 0
	for _, p := range c.procs {
		p.heard = func(_ block.NodeID, m *transport.Message) bool {
			if len(m.Payloads) > 0 && flipped < 2 {
				flipped++
				clean := m.Payloads[0]
				m.Payloads[0] = payload.Copy(clean.Bytes())
				m.Payloads[0].Bytes()[block.Size+100] ^= 4
				clean.Release()
			}
			return true
		}
	}
	c.ok(c.propose(l, 1, blocks))
	c.agree(1)
	if flipped != 2 {
		t.Fatalf("%d payloads were damaged", flipped)
	}
	c.checkLogs()
}

// Appends that arrive while a long payload is checked must follow it in order: a gap would make Raft
// send everything again.
func TestAppendsBehindALongPayload(t *testing.T) {
	c := newCluster(t, 24, 3, 1, raftgroup.Limits{})
	l := c.elect(1)
	c.ok(c.propose(l, 1, 1))
	c.agree(1)
	appends := 0
	for _, p := range c.procs {
		p.heard = func(_ block.NodeID, m *transport.Message) bool {
			if kindOf(m) == msgApp && len(m.Payloads) > 0 {
				appends++
			}
			return true
		}
	}
	const rounds = 20
	for i := range rounds {
		c.propose(l, 1, 1+i%2*2*loop.InlineSum/block.Size)
		c.world.RunFor(10 * time.Microsecond)
	}
	c.ok(c.propose(l, 1, 1))
	c.agree(1)
	if appends > 2*(rounds+1) {
		t.Errorf("%d appends to two followers for %d writes", appends, rounds+1)
	}
	c.checkLogs()
}
