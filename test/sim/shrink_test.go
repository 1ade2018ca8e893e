//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func (c *Cluster) setReplicas(n int) error {
	_, err := meta.SetPolicy(c.ctx, c.Meta.Client(), c.volume.Name, meta.Policy{Replicas: &n})
	return err
}

// orderShrinks orders each group down to that many members, which are chosen at random.
func (c *Cluster) orderShrinks(keep int) (err error) {
	for _, g := range c.groupsNow() {
		var surplus []block.ReplicaID
		for _, i := range c.World.Rand().Perm(len(g.Replicas))[min(keep, len(g.Replicas)):] {
			surplus = append(surplus, g.Replicas[i].Replica)
		}
		if len(surplus) > 0 {
			err = cmp.Or(err, meta.ShrinkGroup(c.ctx, c.Meta.Client(), g.ID, g.ConfVersion, surplus))
		}
	}
	return err
}

// awaitMembers waits until all groups have that many members, and no other replica has data.
func (c *Cluster) awaitMembers(n int) error {
	if !c.runUntil(repairLimit, func() bool {
		return !slices.ContainsFunc(c.groupsNow(),
			func(g meta.GroupMeta) bool { return !g.Complete() || len(g.Replicas) != n || len(g.Surplus) > 0 })
	}) {
		return fmt.Errorf("the groups do not have %d replicas within %v\n%s", n, repairLimit, c.state())
	}
	return c.repaired()
}

// A volume goes from five replicas to three, and from three to one, while it is written and nodes crash. All nodes
// crash at the moment when the catalog first lists a replica for deletion. Then etcd is set back to before all that.
func TestFewerReplicas(t *testing.T) {
	for n := range 2 * moveSeeds() {
		o := small(uint64(151 + n))
		o.Nodes, o.Writers, o.Pause = 3+n%2*2, 2, 100*time.Millisecond
		script(t, o, func(c *Cluster, l *load) error {
			keep := o.Nodes - 2
			c.runFor(time.Second)
			if err := c.setReplicas(keep); err != nil {
				return err
			}
			backup := c.Meta.Backup()
			if err := c.orderShrinks(keep); err != nil {
				return err
			}
			c.runUntil(repairLimit, func() bool {
				return slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool { return len(g.Removed) > 0 })
			})
			for _, s := range c.nodes {
				s.crash()
			}
			c.crashes(6)
			if err := c.awaitMembers(keep); err != nil {
				return err
			}
			c.restored = true
			c.Meta.Restore(backup)
			if err := c.awaitMembers(keep); err != nil {
				return err
			}
			return cmp.Or(c.setReplicas(o.Nodes), c.awaitMembers(o.Nodes), c.settle(l))
		})
	}
}

// Groups lose replicas only by an order, and not even then if a volume in them asks for these replicas.
func TestReplicasThatAreNeededStay(t *testing.T) {
	script(t, small(150), func(c *Cluster, l *load) error {
		c.runFor(time.Second)
		before := c.groupsNow()
		same := func(when string) error {
			c.runFor(10 * time.Second)
			if now := c.groupsNow(); !slices.EqualFunc(before, now, func(a, b meta.GroupMeta) bool {
				return a.ConfVersion == b.ConfVersion && len(b.Surplus) == 0
			}) {
				return fmt.Errorf("replicas were removed %s: %+v", when, now)
			}
			return nil
		}
		return cmp.Or(c.orderShrinks(1), same("although a volume asks for them"), c.setReplicas(1),
			same("without an order"), c.settle(l))
	})
}
