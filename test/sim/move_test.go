//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
)

// moveSeeds is how many seeds the tests of moves run.
func moveSeeds() int {
	if testtag.Long {
		return 20
	}
	return 1
}

// crashes lets random nodes crash, one at a time, at times or in the middle of a write.
func (c *Cluster) crashes(n int) {
	r := c.World.Rand()
	for range n {
		c.runFor(time.Duration(50+r.IntN(700)) * time.Millisecond)
		s := c.nodes[r.IntN(len(c.nodes))]
		if s.running() && r.IntN(2) == 0 {
			s.crashIn = 1 + r.IntN(20)
			c.runUntil(time.Second, func() bool { return !s.running() })
			s.crashIn = 0
		} else if s.running() {
			s.crash()
		}
		c.runUntil(5*time.Second, s.running)
	}
}

// A volume with one replica gets more while it is written and nodes crash. Then it outlives the loss
// of the disk that it began on.
func TestMoreReplicas(t *testing.T) {
	for n := range moveSeeds() {
		o := small(uint64(91 + n))
		o.Replicas, o.AbsentAfter = 1, time.Second
		script(t, o, func(c *Cluster, l *load) error {
			c.runFor(time.Second)
			replicas := 3
			if _, err := meta.SetPolicy(c.ctx, c.Meta.Client(), c.volume.Name,
				meta.Policy{Replicas: &replicas}); err != nil {
				return err
			}
			c.crashes(8)
			grown := func() bool {
				return !slices.ContainsFunc(c.groupsNow(),
					func(g meta.GroupMeta) bool { return !g.Complete() || len(g.Replicas) != replicas })
			}
			if !c.runUntil(repairLimit, grown) {
				return fmt.Errorf("the groups do not get their replicas within %v\n%+v\n%s", repairLimit, c.groupsNow(),
					c.state())
			}
			c.nodes[0].replace()
			return cmp.Or(c.repaired(), c.settle(l))
		})
	}
}

// A node is emptied while clients write and nodes crash, at times for good only in part: the order is
// taken back and given again. Then the node goes, and nothing is missing. The only replica of a group
// moves, too.
func TestDrain(t *testing.T) {
	for n := range 2 * moveSeeds() {
		o := small(uint64(111 + n))
		o.Nodes, o.Replicas, o.AbsentAfter = 4, 3-n%2*2, time.Second
		script(t, o, func(c *Cluster, l *load) error {
			c.runFor(time.Second)
			at := meta.Storage{Node: c.nodes[1].id}
			drain := func(on bool) error { return meta.SetDrain(c.ctx, c.Meta.Client(), at, on) }
			if err := drain(true); err != nil {
				return err
			}
			c.crashes(2)
			if err := drain(false); err != nil {
				return err
			}
			c.crashes(2)
			if err := drain(true); err != nil {
				return err
			}
			c.crashes(4)
			empty := func() bool {
				return !slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool {
					return !g.Complete() || len(g.Removed) > 0 ||
						slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Node == at.Node })
				})
			}
			if !c.runUntil(repairLimit, empty) {
				return fmt.Errorf("node %d is not empty within %v\n%+v\n%s", at.Node, repairLimit, c.groupsNow(),
					c.state())
			}
			if s := c.nodes[1].node.Status(); len(s.Replicas)+s.Retired > 0 {
				return fmt.Errorf("node %d still has replicas: %+v", at.Node, s.Replicas)
			}
			return c.settle(l)
		})
	}
}

// Three empty nodes join three that have data. Replicas move there while clients write and nodes crash,
// until each node has its share. Then none moves any more.
func TestNewNodesFillUp(t *testing.T) {
	filled := false // with little data, nothing needs to move
	for n := range moveSeeds() {
		o := small(uint64(131 + n))
		o.VolumeBytes, o.DiskBytes, o.ColdAfter = smallDisk/2, smallDisk, time.Hour
		o.Writers, o.Pause, o.AbsentAfter, o.MeasureEvery = 2, 20*time.Millisecond, time.Second, time.Second
		script(t, o, func(c *Cluster, l *load) error {
			c.runFor(10 * time.Second)
			for id := range block.NodeID(3) {
				if err := c.addNode(id + 4).up(); err != nil {
					return err
				}
			}
			c.crashes(6)
			// The last crash may have hit the coordinator. The load trims, too, so the disks' fill has a
			// final value only once it has stopped.
			c.runFor(10 * time.Second)
			if err := c.quiesce(l); err != nil {
				return err
			}
			var before map[block.GroupID]block.ReplicaID
			for range 10 {
				if now := c.lastIDs(); maps.Equal(now, before) {
					break
				} else {
					before = now
				}
				c.runFor(5 * time.Second)
			}
			if err := cmp.Or(c.repaired(), c.settle(l)); err != nil {
				return err
			}
			least, most := 100.0, 0.0
			for _, s := range c.nodes {
				d := s.node.Status().Disks[0]
				fill := 100 * float64(d.LiveBytes) / float64(d.Health.FreeBytes)
				least, most = min(least, fill), max(most, fill)
			}
			filled = filled || least > 0
			if !maps.Equal(c.lastIDs(), before) || most-least > 12 {
				return fmt.Errorf("the disks are %.1f to %.1f %% full, or replicas move on\n%+v\n%s", least, most,
					c.groupsNow(), c.state())
			}
			return nil
		})
	}
	if !filled {
		t.Error("in no run did all new nodes get data")
	}
}
