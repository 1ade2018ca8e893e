package coordinator_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func (c *cluster) setReplicas(name string, n int) error {
	_, err := meta.SetPolicy(background, c.admin, name, meta.Policy{Replicas: &n})
	return err
}

// incoming fails if a disk gets more than two new replicas at once, although none was lost.
func (c *cluster) incoming() {
	c.t.Helper()
	joining := map[block.DiskID]int{}
	for _, g := range c.groups() {
		for _, r := range g.Replicas {
			if r.Joining {
				joining[r.Disk]++
			}
		}
	}
	for disk, n := range joining {
		if n > 2 {
			c.t.Fatalf("disk %s gets %d replicas at once", disk, n)
		}
	}
}

func TestAVolumeGetsMoreReplicas(t *testing.T) {
	c := newCluster(t, 31, 4)
	id := c.create(10*gib, 1)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	for n, why := range map[int]string{2: "use 1, 3 or 5", 5: "need 5 nodes"} {
		if err := c.setReplicas("vol1", n); err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("%d replicas: %v", n, err)
		}
	}
	// A node that died before the upgrade holds up nothing.
	old := meta.Put(meta.NodeKey(9), meta.EncodeNode(meta.NodeMeta{ID: 9}), 0)
	_, err := c.admin.Txn(background, meta.Txn{Then: []meta.Op{old}})
	c.must(err)
	c.must(c.setReplicas("vol1", 3))
	c.until("all groups have three replicas", 30*time.Second, func() bool {
		c.incoming()
		for _, g := range c.groups() {
			if !g.Complete() || len(g.Replicas) != 3 {
				return false
			}
		}
		return true
	})
	c.check()
	if v := c.volume(id); v.Replicas != 3 || len(v.Spans) != 1 {
		t.Errorf("%+v", v)
	}
}

func TestUnfinishedReplicasAreGivenUpIfNobodyWantsThem(t *testing.T) {
	c := newCluster(t, 39, 3)
	id := c.create(10*gib, 1)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	for _, n := range c.nodes {
		n.slow = true
	}
	growing := func() bool {
		return slices.ContainsFunc(c.groups(), func(g meta.GroupMeta) bool { return g.Growing() })
	}
	c.must(c.setReplicas("vol1", 3))
	c.until("replicas are ordered", 10*time.Second, growing)
	c.must(c.setReplicas("vol1", 1))
	c.until("they are given up", 10*time.Second, func() bool {
		return !slices.ContainsFunc(c.groups(), func(g meta.GroupMeta) bool { return len(g.Replicas) != 1 })
	})
}

// held returns how many replicas the groups have on a node.
func (c *cluster) held(id block.NodeID) int {
	all := 0
	for _, g := range c.groups() {
		for _, r := range g.Replicas {
			if r.Node == id {
				all++
			}
		}
	}
	return all
}

func TestANodeIsEmptied(t *testing.T) {
	c := newCluster(t, 32, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	second := meta.Storage{Node: 2}
	if _, err := meta.PlanDrain(background, c.admin, second); err == nil || !strings.Contains(err.Error(), "add a node") {
		t.Fatalf("with three nodes: %v", err)
	}
	if err := meta.RemoveNode(background, c.admin, 2); block.KindOf(err) != block.Busy {
		t.Fatalf("a running node: %v", err)
	}
	n := &node{c: c, id: 4, zone: "z1", disks: []meta.DiskMeta{{ID: c.uuid(), CapacityBytes: 1 << 40}}}
	c.nodes = append(c.nodes, n)
	n.start()
	c.until("a fourth node has joined", 10*time.Second, func() bool { return c.live() == 4 })
	had := c.held(2)
	if replicas, err := meta.PlanDrain(background, c.admin, second); err != nil || replicas != had || had == 0 {
		t.Fatalf("%d of %d replicas would move: %v", replicas, had, err)
	}
	c.must(meta.SetDrain(background, c.admin, second, true))
	c.until("one replica has moved", 10*time.Second, func() bool { return c.held(2) < had })
	leader := c.leader()
	leader.restart()
	c.until("the node is empty", 30*time.Second, func() bool {
		c.incoming()
		if s := c.nodes[3].coord.Status(); s.Ordered > 0 && s.Degraded > 0 {
			t.Fatalf("a move counts as a loss: %+v", s)
		}
		return c.held(2) == 0
	})
	late := c.create(10*gib, 3)
	c.until("another volume is ready", 10*time.Second, func() bool { return c.state(late) == meta.Ready })
	if c.held(2) > 0 {
		t.Error("a node that is to be emptied got replicas")
	}
	c.nodes[1].kill()
	c.until("it is dead", 30*time.Second, func() bool { return c.live() == 3 && c.leader() != nil })
	c.must(meta.RemoveNode(background, c.admin, 2))
	if _, err := meta.FindStorage(background, c.admin, 2, block.DiskID{}); block.KindOf(err) != block.NotFound {
		t.Errorf("the removed node: %v", err)
	}
	for _, g := range c.groups() {
		for _, r := range g.Removed {
			if r.Node == 2 {
				t.Errorf("group %d still waits for the removed node", g.ID)
			}
		}
	}
	c.check()
}

// A node that never returns is emptied too: its replicas are made anew from the others.
func TestADeadNodeIsEmptied(t *testing.T) {
	c := newCluster(t, 33, 4)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.nodes[3].kill()
	c.until("it is dead", 30*time.Second, func() bool { return c.live() == 3 && c.leader() != nil })
	if c.held(4) == 0 {
		t.Fatal("it holds nothing")
	}
	if err := meta.RemoveNode(background, c.admin, 4); err == nil || !strings.Contains(err.Error(), "firn node drain 4") {
		t.Fatalf("with replicas: %v", err)
	}
	c.must(meta.SetDrain(background, c.admin, meta.Storage{Node: 4}, true))
	c.until("nothing counts on it", 3*time.Minute, func() bool { return c.held(4) == 0 })
	c.must(meta.RemoveNode(background, c.admin, 4))
	c.check()
}

// TestALostDiskIsForgotten: after the loss of a disk with the only copies of some data, nothing of it
// stays behind forever.
func TestALostDiskIsForgotten(t *testing.T) {
	c := newCluster(t, 34, 3)
	id := c.create(10*gib, 1)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	disk := c.nodes[1].disks[0].ID
	if err := meta.RemoveDisk(background, c.admin, disk, true); err == nil || !strings.Contains(err.Error(), "in use") {
		t.Fatalf("a disk in use: %v", err)
	}
	c.nodes[1].kill()
	c.until("its node is dead", 30*time.Second, func() bool { return c.live() == 2 && c.leader() != nil })
	if c.held(2) == 0 {
		t.Fatal("it holds nothing")
	}
	if err := meta.RemoveDisk(background, c.admin, disk, false); err == nil || !strings.Contains(err.Error(), "vol1") {
		t.Fatalf("with the only copies: %v", err)
	}
	c.must(meta.RemoveDisk(background, c.admin, disk, true))
	if _, err := meta.FindStorage(background, c.admin, 0, disk); block.KindOf(err) != block.NotFound {
		t.Errorf("the removed disk: %v", err)
	}
	_, err := meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.until("the volume is gone", 30*time.Second, func() bool { return c.gone(id) })
	c.until("its groups are gone", 3*time.Minute, func() bool { return c.keys() == 0 })
	c.must(meta.RemoveNode(background, c.admin, 2))
}

// TestADiskOfADeadNodeIsEmptied: its replicas are made anew from the others, as in the drain of the whole node.
func TestADiskOfADeadNodeIsEmptied(t *testing.T) {
	c := newCluster(t, 33, 4)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.nodes[3].kill()
	c.until("it is dead", 30*time.Second, func() bool { return c.live() == 3 && c.leader() != nil })
	at := meta.Storage{Node: 4, Disk: c.nodes[3].disks[0].ID}
	if replicas, err := meta.PlanDrain(background, c.admin, at); err != nil || replicas == 0 {
		t.Fatalf("%d replicas would move: %v", replicas, err)
	}
	c.must(meta.SetDrain(background, c.admin, at, true))
	c.until("nothing counts on it", 3*time.Minute, func() bool { return c.held(4) == 0 })
	c.check()
}

// stall creates a volume and calls begin, after which no copy ends. It returns a group whose new replica exists,
// and that replica.
func (c *cluster) stall(begin func(first meta.ReplicaMeta)) (g meta.GroupMeta, joining meta.ReplicaMeta) {
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	for _, n := range c.nodes {
		n.slow = true
	}
	begin(c.groups()[0].Replicas[0])
	c.until("a replica joins", 10*time.Second, func() bool {
		for _, g = range c.groups() {
			for _, joining = range g.Replicas {
				if joining.Joining && joining.Created {
					return true
				}
			}
		}
		return false
	})
	return g, joining
}

// resumeWithout waits until a joining replica is given up. Then it lets copies end.
func (c *cluster) resumeWithout(id block.GroupID, joining meta.ReplicaMeta) {
	c.t.Helper()
	c.until("the copy is given up", 10*time.Second, func() bool {
		g, err := meta.GetGroup(background, c.admin, id)
		c.must(err)
		return !slices.Contains(g.Replicas, joining)
	})
	for _, n := range c.nodes {
		n.slow = false
		n.restart()
	}
}

// TestACopyToADrainedDiskIsGivenUp: a drain frees a repair that stands still on a full disk.
func TestACopyToADrainedDiskIsGivenUp(t *testing.T) {
	c := newCluster(t, 35, 5)
	var failed block.DiskID
	g, joining := c.stall(func(r meta.ReplicaMeta) {
		failed = r.Disk
		c.must(meta.SetDiskFailed(background, c.admin, r.Node, r.Disk))
	})
	c.must(meta.SetDrain(background, c.admin, meta.Storage{Node: joining.Node, Disk: joining.Disk}, true))
	c.resumeWithout(g.ID, joining)
	c.until("the groups are whole", 2*time.Minute,
		func() bool { return c.whole(3, failed) && c.whole(3, joining.Disk) })
	c.check()
}

// TestADrainSparesARepairWithoutAnotherPlace checks that a drain does not leave a group degraded.
func TestADrainSparesARepairWithoutAnotherPlace(t *testing.T) {
	c := newCluster(t, 38, 4)
	_, joining := c.stall(func(r meta.ReplicaMeta) { c.must(meta.SetDiskFailed(background, c.admin, r.Node, r.Disk)) })
	c.must(meta.SetDrain(background, c.admin, meta.Storage{Node: joining.Node}, true))
	c.world.RunFor(10 * time.Second)
	if s := c.leader().coord.Status(); s.GivenUp > 0 {
		t.Errorf("%+v", s)
	}
}

// TestARepairComesFirst: the copy of a drain or of added replicas gives way when its group loses a member.
func TestARepairComesFirst(t *testing.T) {
	for name, replicas := range map[string]int{"drain": 3, "growth": 5} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 36, 6)
			g, joining := c.stall(func(r meta.ReplicaMeta) {
				c.must(c.setReplicas("vol1", replicas))
				c.must(meta.SetDrain(background, c.admin, meta.Storage{Node: r.Node}, name == "drain"))
			})
			lost := g.Replicas[slices.IndexFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return !r.Leaving })]
			c.must(meta.SetDiskFailed(background, c.admin, lost.Node, lost.Disk))
			c.resumeWithout(g.ID, joining)
			c.until("the groups are whole", 2*time.Minute, func() bool { return c.whole(replicas, lost.Disk) })
			c.check()
		})
	}
}

// TestARepairDoesNotGiveWayToAnother: the two would cancel each other forever.
func TestARepairDoesNotGiveWayToAnother(t *testing.T) {
	c := newCluster(t, 37, 7)
	id := c.create(10*gib, 5)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(id) == meta.Ready })
	for _, n := range c.nodes {
		n.slow = true
	}
	for _, r := range c.groups()[0].Replicas[:2] {
		c.must(meta.SetDiskFailed(background, c.admin, r.Node, r.Disk))
	}
	c.until("a repair begins", 10*time.Second, func() bool { return c.groups()[0].Joining() })
	c.world.RunFor(10 * time.Second)
	if s := c.leader().coord.Status(); s.GivenUp > 0 {
		t.Errorf("%+v", s)
	}
}
