package raftgroup_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/internal/block"
)

// withStalledLearner orders a follower's replica to a fourth node. The learner there stores the entry that adds it,
// and none of the next few.
func withStalledLearner(t *testing.T, lost bool) *churn {
	c := newChurn(t, 1)
	l := c.elect(1)
	old := c.procs[l.id%3]
	p := &process{c: c.cluster, id: 4, disks: map[block.GroupID]*diskWrites{}, ids: map[block.GroupID]block.ReplicaID{}}
	c.procs = append(c.procs, p)
	p.start()
	c.ok(c.propose(l, 1, 1))
	c.decide(p, old.replica(1))
	c.pursue()
	c.agree(1)
	c.world.RunFor(time.Second)
	if lost {
		old.crash()
	}
	p.logs[1].stuck = true
	for range 10 {
		c.ok(c.propose(l, 1, 1))
	}
	return c
}

// The leader's log does not wait long for a slow member, so the move would leave the group degraded.
func TestMoveWaitsForTheLearnerToKeepPace(t *testing.T) {
	c := withStalledLearner(t, false)
	for range 100 {
		c.pursue()
		c.world.RunFor(raftgroup.Tick)
	}
	if c.order == nil {
		t.Fatal("a stalled learner has replaced a member that was up to date")
	}
	// From now on it follows, but whenever the leader looks, it lacks the last entry.
	log := c.home.logs[1]
	for i := 0; c.order != nil; i++ {
		if i == 100 {
			t.Fatal("the move does not end under load")
		}
		log.stuck = false
		c.home.loop.Post(log.pump)
		c.world.RunFor(raftgroup.Tick)
		log.stuck = true
		c.ok(c.propose(c.elect(1), 1, 1))
		c.pursue()
		c.world.RunFor(raftgroup.Tick)
	}
}

func TestRepairTakesASlowLearner(t *testing.T) {
	withStalledLearner(t, true).finish()
}
