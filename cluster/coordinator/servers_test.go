package coordinator_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// readyWith waits for a volume, and checks that it and its groups have that many replicas.
func (c *cluster) readyWith(id block.VolumeID, replicas int) {
	c.t.Helper()
	c.until("the volume is ready", 20*time.Second, func() bool {
		v := c.volume(id)
		if v.Waiting != "" && v.Waiting != meta.WaitsForGroups {
			c.t.Fatalf("it waits: %s", v.Waiting)
		}
		return v.State == meta.Ready
	})
	if got := c.volume(id).Replicas; got != replicas {
		c.t.Fatalf("it has %d replicas, want %d", got, replicas)
	}
	c.check()
}

// joinIn starts one more node in each of the zones.
func (c *cluster) joinIn(zones ...string) {
	live := c.live() + len(zones)
	for _, zone := range zones {
		n := &node{c: c, id: block.NodeID(len(c.nodes) + 1), zone: zone,
			disks: []meta.DiskMeta{{ID: c.uuid(), CapacityBytes: 1 << 40}}}
		c.nodes = append(c.nodes, n)
		n.start()
	}
	c.until("the nodes have joined", 20*time.Second, func() bool { return c.live() == live })
}

// inZones reports whether every group is complete, and in that many zones.
func (c *cluster) inZones(want int) bool {
	return !slices.ContainsFunc(c.groups(), func(g meta.GroupMeta) bool {
		zones := map[string]bool{}
		for _, r := range g.Replicas {
			zones[c.nodes[r.Node-1].zone] = true
		}
		return !g.Complete() || len(zones) != want
	})
}

func TestTheFirstVolumeWithOneOfThreeNodesDead(t *testing.T) {
	for victim := range 3 {
		for _, since := range []time.Duration{0, 2 * meta.NodeTTL} {
			c := newCluster(t, 70, 3)
			c.nodes[victim].kill()
			c.world.RunFor(since)
			id := c.create(gib, 0)
			c.readyWith(id, 3)
			_, err := meta.WantSize(background, c.admin, id, 2*block.SpanBytes)
			c.must(err)
			c.until("it has grown", 5*time.Second, func() bool { return len(c.volume(id).Spans) == 2 })
			c.nodes[victim].start()
			c.until("the groups are whole", 20*time.Second, func() bool { return c.inZones(3) })
		}
	}
}

func TestOneOfThreeNodesIsAbandonedAndReplaced(t *testing.T) {
	c := newCluster(t, 71, 3)
	c.readyWith(c.create(gib, 3), 3)
	single := c.create(gib, 1)
	c.readyWith(single, 1)
	third := []block.NodeID{3}
	refused := func(ids []block.NodeID, force bool, says string) {
		t.Helper()
		err := meta.AbandonNodes(background, c.admin, ids, force)
		if block.KindOf(err) != block.Busy || !strings.Contains(err.Error(), says) ||
			slices.ContainsFunc(c.groups(), func(g meta.GroupMeta) bool { return !g.Complete() }) {
			t.Fatalf("%v, want %q and no change", err, says)
		}
	}
	refused(third, true, "is running")
	c.nodes[1].kill()
	c.nodes[2].kill()
	c.world.RunFor(2 * meta.NodeTTL)
	refused([]block.NodeID{2, 3}, false, "vol1")
	c.nodes[1].start()
	c.world.RunFor(2 * meta.NodeTTL)
	refused(third, false, "for good: vol2.")
	c.must(meta.AbandonNodes(background, c.admin, third, true))
	c.must(meta.AbandonNodes(background, c.admin, third, false))
	_, err := meta.DeleteVolume(background, c.admin, "vol2")
	c.must(err)
	c.readyWith(c.create(gib, 0), 3)
	c.joinIn("z3")
	c.until("nothing names the node", 3*time.Minute, func() bool {
		return c.inZones(3) && c.keys() == len(c.groups()) &&
			!slices.ContainsFunc(c.groups(), func(g meta.GroupMeta) bool { return !g.Settled() })
	})
}

func TestReplicasMoveApart(t *testing.T) {
	c := newCluster(t, 72, 1)
	c.sizes = map[block.GroupID]int64{}
	c.nodes[0].restart()
	c.joinIn("z0", "z0")
	c.readyWith(c.create(gib, 3), 3)
	for _, g := range c.groups() {
		c.sizes[g.ID] = 0
	}
	c.joinIn("z1")
	c.until("they are in two zones", 30*time.Second, func() bool { return c.inZones(2) })
	c.joinIn("z2")
	c.until("they are in three zones", 30*time.Second, func() bool { return c.inZones(3) })
	c.world.RunFor(time.Minute)
	if g := c.groups()[0]; g.LastReplica != 5 {
		t.Errorf("two moves were enough: %+v", g)
	}
}

// This cluster does not balance, so each copy must go to the right zone at once, although others have idle disks.
func TestCopiesWaitForTheRightZone(t *testing.T) {
	c := newCluster(t, 73, 1)
	c.joinIn("z0", "z0")
	c.readyWith(c.create(gib, 1), 1)
	c.joinIn("z1", "z2")
	slowly := func(begin func()) {
		last := c.nodes[len(c.nodes)-2:]
		last[0].slow, last[1].slow = true, true
		begin()
		c.world.RunFor(10 * time.Second)
		for _, n := range last {
			n.slow = false
			n.restart()
		}
	}
	slowly(func() { c.must(c.setReplicas("vol1", 3)) })
	c.until("they are in three zones", time.Minute, func() bool { return c.inZones(3) })

	first := meta.WholeNodes([]block.NodeID{1, 2, 3})
	if _, err := meta.PlanDrain(background, c.admin, first...); err == nil || !strings.Contains(err.Error(), "nodes 1, 2, 3") {
		t.Fatalf("a drain that leaves two nodes: %v", err)
	}
	c.joinIn("z1", "z3")
	if n, err := meta.PlanDrain(background, c.admin, first...); err != nil || n != len(c.groups()) {
		t.Fatalf("%d replicas would move: %v", n, err)
	}
	slowly(func() { c.must(meta.SetDrains(background, c.admin, first, true)) })
	c.until("the zone is empty", time.Minute,
		func() bool { return c.held(1)+c.held(2)+c.held(3) == 0 && c.inZones(3) })
}
