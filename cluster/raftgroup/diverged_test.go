package raftgroup_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
)

// Node 3 misses writes, and then goes on with an old copy of node 2. Node 1 returns with the only copy (C10).
func TestDivergedReplicaHalts(t *testing.T) {
	for name, x := range map[string]struct {
		sameTerm, truncated, reelected bool
		later                          int // writes of the other two
	}{
		"shorter log":            {},
		"longer log":             {later: 20},
		"truncated here":         {truncated: true},
		"same term, shorter log": {sameTerm: true},
		"same term, longer log":  {sameTerm: true, later: 20},
		"same term, next leader": {sameTerm: true, later: 20, reelected: true},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 25, 3, 1, raftgroup.Limits{})
			good, copied, behind := c.procs[0], c.procs[1], c.procs[2]
			write := func(leader *process, n int) uint64 {
				c.world.RunFor(50 * time.Millisecond)
				leader.loop.Post(func() { leader.host.Group(1).Campaign() })
				for range n {
					c.ok(c.propose(c.elect(1), 1, 1))
				}
				return c.elect(1).host.Group(1).Term()
			}
			write(good, 1)
			c.agree(1)
			behind.crash()
			old := *copied.disks[1]
			old.ents = slices.Clone(old.ents)
			if x.sameTerm {
				for _, p := range c.procs[:2] {
					p.crash()
					p.start()
				}
			}
			term := write(good, 10)
			good.checkpoint(1)
			good.crash()
			copied.crash()
			had := good.disks[1].checkpoint
			if x.truncated {
				good.disks[1].write(raftgroup.LogWrite{Truncate: &had.applied})
			}

			copied.disks[1] = &old
			copied.start()
			behind.start()
			if now := write(behind, x.later); (now == term) != x.sameTerm {
				t.Fatalf("the terms are %d and %d", term, now)
			}
			if x.reelected {
				behind.crash()
				behind.start()
				c.elect(1)
			}
			good.start()
			c.until("a halt", 5*time.Second, func() bool { return len(good.failed) > 0 })
			if !errors.Is(good.failed[0], raftgroup.ErrDiverged) || good.states[1].sum != had.sum {
				t.Errorf("it halted with %v at %v, and had %v", good.failed[0], good.states[1].applied, had.applied)
			}
			c.ok(c.propose(c.elect(1), 1, 1))
		})
	}
}
