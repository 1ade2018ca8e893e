package raftgroup_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
)

// A follower that asks for leadership gets it without an election time-out.
func TestAFollowerAsksForTheLead(t *testing.T) {
	c := newCluster(t, 12, 3, 1, raftgroup.Limits{})
	l := c.elect(1)
	c.ok(c.propose(l, 1, 1))
	p := c.procs[int(l.id)%3]
	p.loop.Post(func() { p.host.Group(1).RequestLead() })
	begun := c.world.Now()
	c.until("the follower leads", time.Second, func() bool { return p.host.Group(1).Leading() })
	if d := c.world.Now().Sub(begun); d > raftgroup.Tick*raftgroup.ElectionTicks {
		t.Errorf("it took %v", d)
	}
	c.ok(c.propose(p, 1, 1))
	// A leader asks nobody, and a draining replica does not want leadership.
	p.loop.Post(func() { p.host.Group(1).RequestLead() })
	l.loop.Post(func() {
		l.host.Drain(func() {})
		l.host.Group(1).RequestLead()
	})
	c.world.RunFor(time.Second)
	if !p.host.Group(1).Leading() {
		t.Error("the lead has moved")
	}
}
