//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/coordinator"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/testtag"
)

// A replica with a rotten log is replaced like a lost one. The new replica is on the same node,
// because there is no other. The old replica's data and log are removed.
func TestADamagedReplicaIsReplaced(t *testing.T) {
	script(t, small(61), func(c *Cluster, l *load) error {
		c.runFor(3 * time.Second)
		before, last := c.members(), c.lastIDs()
		s := c.nodes[1]
		if err := s.damage(); err != nil {
			return err
		}
		if !c.runUntil(10*time.Second, c.damaged) {
			return fmt.Errorf("damage: none was found\n%s", c.state())
		}
		if err := c.repaired(); err != nil {
			return err
		}
		replaced := 0
		for at, r := range c.members() {
			switch {
			case r == before[at]:
			case at.node == s.id && r > last[at.group]:
				replaced++
			default:
				return fmt.Errorf("repair: group %d has replica %d on node %d, and had %d", at.group, r, at.node,
					before[at])
			}
		}
		removed := s.node.Status().Counters.Removed
		t.Logf("%d replicas replaced, %d removed", replaced, removed)
		if replaced == 0 || removed != uint64(replaced) {
			return fmt.Errorf("repair: %d replaced, %d removed", replaced, removed)
		}
		if err := c.settle(l); err != nil {
			return err
		}
		// The node is whole again, so another one may fail.
		c.resume(l)
		c.nodes[0].broken = true
		c.nodes[0].kill()
		c.runFor(3 * time.Second)
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

// A replica that was found damaged does not open when its node restarts, even if only the node's
// own disk knows of the damage.
func TestQuarantineOutlivesARestart(t *testing.T) {
	script(t, small(68), func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		c.nodes[2].kill() // so that the damaged replicas cannot be replaced
		c.nodes[2].crashDisk()
		s := c.nodes[1]
		disk := s.node.Status().Disks[0].ID
		for _, g := range c.groupsNow() {
			if err := meta.MarkReplicaDamaged(c.ctx, c.Meta.Client(), g.ID, 2, disk); err != nil {
				return err
			}
		}
		c.runFor(time.Second)
		c.Meta.SetDown(true)
		s.kill()
		s.forget()
		if err := s.up(); err != nil {
			return err
		}
		for range 20 {
			c.runFor(100 * time.Millisecond)
			for _, r := range s.node.Status().Replicas {
				if r.Open {
					return fmt.Errorf("quarantine: group %d replica %d is open\n%s", r.Group, r.Replica, c.state())
				}
			}
		}
		c.Meta.SetDown(false)
		c.nodes[2].back(0)
		c.runFor(time.Second)
		return cmp.Or(c.repaired(), c.settle(l))
	})
}

// A node with damaged replicas crashes repeatedly while they are detected, replaced, filled and
// removed.
func TestCrashesInARepair(t *testing.T) {
	seeds := 1
	if testtag.Long {
		seeds = 20
	}
	for n := range seeds {
		script(t, small(uint64(63+n)), func(c *Cluster, l *load) error {
			c.runFor(3 * time.Second)
			s := c.nodes[1]
			if err := s.damage(); err != nil {
				return err
			}
			r := c.World.Rand()
			for range 10 {
				c.runFor(time.Duration(50+r.IntN(700)) * time.Millisecond)
				if s.running() && r.IntN(2) == 0 {
					s.crashIn = 1 + r.IntN(20)
					c.runUntil(time.Second, func() bool { return !s.running() })
				} else if s.running() {
					s.crash()
				}
				c.runUntil(5*time.Second, s.running)
			}
			s.crashIn = 0
			c.runUntil(5*time.Second, s.running)
			return cmp.Or(c.repaired(), c.settle(l))
		})
	}
}

// The replicas of a node that is away for longer than its operator allows are replaced on other
// nodes. When the node returns, its old replicas take no part in their groups, and it removes them.
func TestANodeThatWasAwayForLongLetsGo(t *testing.T) {
	o := small(67)
	o.Nodes, o.Replicas, o.ReplaceAfter = 4, 3, 6*time.Second
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		s, before := c.nodes[0], c.members()
		s.kill()
		s.crashDisk()
		elsewhere := func() bool {
			return !slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
				return !g.Complete() || slices.ContainsFunc(g.Replicas,
					func(r meta.ReplicaMeta) bool { return r.Node == s.id })
			})
		}
		if !c.runUntil(repairLimit, elsewhere) {
			return fmt.Errorf("repair: not within %v\n%+v\n%s", repairLimit, c.groupsNow(), c.state())
		}
		had := 0
		for at := range before {
			if at.node == s.id {
				had++
			}
		}
		s.back(0)
		c.runFor(time.Second)
		if err := c.repaired(); err != nil {
			return err
		}
		if n := s.node.Status(); n.Counters.Removed != uint64(had) || len(n.Replicas) > 0 ||
			n.Disks[0].LiveBytes > 0 || n.Disks[0].LogBytes > 0 {
			return fmt.Errorf("removal: node 1 had %d replicas, removed %d, and holds %d bytes of data and %d of log",
				had, n.Counters.Removed, n.Disks[0].LiveBytes, n.Disks[0].LogBytes)
		}
		t.Logf("%d replicas moved", had)
		return c.settle(l)
	})
}

// The data of a replaced replica is kept as long as its group lacks another replica, even if the
// new replica is on the same disk.
func TestNothingIsRemovedWhileAGroupLacksAReplica(t *testing.T) {
	o := small(69)
	o.Nodes, o.Replicas, o.ReplaceAfter = 4, 3, 5*time.Second
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		away, damaged := c.nodes[0], c.nodes[2]
		on := func(s *storage, g meta.GroupMeta) int {
			return slices.IndexFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Node == s.id })
		}
		had := 0
		for at := range c.members() {
			if at.node == away.id {
				had++
			}
		}
		away.kill()
		away.crashDisk()
		elsewhere := func() bool {
			return !slices.ContainsFunc(c.groupsNow(),
				func(g meta.GroupMeta) bool { return !g.Complete() || on(away, g) >= 0 })
		}
		if !c.runUntil(repairLimit, elsewhere) {
			return fmt.Errorf("repair: not within %v\n%+v", repairLimit, c.groupsNow())
		}
		damaged.kill()
		damaged.crashDisk()
		gone := func() bool { // otherwise the new replicas would be placed there
			live, err := meta.ListLive(c.ctx, c.Meta.Client())
			_, lives := live[damaged.id]
			return err == nil && !lives
		}
		if !c.runUntil(2*meta.NodeTTL, gone) {
			return fmt.Errorf("node 3 lives on")
		}
		for _, g := range c.groupsNow() {
			r := g.Replicas[on(damaged, g)]
			if err := meta.MarkReplicaDamaged(c.ctx, c.Meta.Client(), g.ID, r.Replica, r.Disk); err != nil {
				return err
			}
		}
		c.isolate(away, true) // it receives orders, but its replicas cannot be filled
		away.back(0)
		for range 40 {
			c.runFor(100 * time.Millisecond)
			if n := away.node.Status().Counters.Removed; n > 0 {
				return fmt.Errorf("removal: %d replicas, of groups that lack one\n%+v", n, c.groupsNow())
			}
		}
		if g := c.groupsNow()[0]; !g.Joining() || on(away, g) < 0 || len(g.Removed) == 0 {
			return fmt.Errorf("nothing joins on node 1, beside what is to be removed: %+v", g)
		}
		c.isolate(away, false)
		damaged.back(0)
		c.runFor(time.Second)
		if err := c.repaired(); err != nil {
			return err
		}
		if n := away.node.Status().Counters.Removed; n != uint64(had) {
			return fmt.Errorf("removal: %d replicas of %d", n, had)
		}
		return c.settle(l)
	})
}

// A wiped replica is replaced, but the replacement is lost before it is filled. The coordinator
// gives that one up and orders another.
func TestALostJoinerIsGivenUp(t *testing.T) {
	o := small(62)
	o.Replicas, o.Pause = 3, 50*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		last := c.lastIDs()
		s := c.addNode(4)
		if err := s.up(); err != nil {
			return err
		}
		c.runFor(2 * time.Second)
		c.isolate(s, true) // cut off from the other nodes, but not from the metadata
		wiped := c.nodes[2]
		disk := wiped.node.Status().Disks[0].ID
		wiped.replace()
		if err := meta.SetDiskFailed(c.ctx, c.Meta.Client(), wiped.id, disk); err != nil {
			return err
		}
		joins := func() bool {
			return slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
				return slices.ContainsFunc(g.Replicas,
					func(r meta.ReplicaMeta) bool { return r.Node == s.id && r.Joining && r.Created })
			})
		}
		if !c.runUntil(10*time.Second, joins) {
			return fmt.Errorf("repair: no replica joins on node 4\n%+v", c.groupsNow())
		}
		c.runFor(time.Second)
		s.replace()
		c.runFor(coordinator.DefaultAbsentAfter)
		c.isolate(s, false)
		again := 0
		twice := func() bool {
			again = 0
			for id, now := range c.lastIDs() {
				if now > last[id]+1 {
					again++
				}
			}
			return again > 0
		}
		// Between an order that was given up and the next one, there is a moment without any order.
		if !c.runUntil(recoveryLimit, twice) {
			return fmt.Errorf("repair: no order was given up: %v, then %v", last, c.lastIDs())
		}
		if err := c.repaired(); err != nil {
			return err
		}
		t.Logf("%d groups ordered twice", again)
		if err := c.settle(l); err != nil {
			return err
		}
		c.resume(l)
		c.nodes[0].broken = true
		c.nodes[0].kill()
		c.runFor(3 * time.Second)
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}
