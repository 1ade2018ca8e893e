package coordinator_test

import (
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// TestALargeVolumeLeavesRoom: a volume of many times the cluster's space must not take all the
// groups that the disks may have.
func TestALargeVolumeLeavesRoom(t *testing.T) {
	c := newCluster(t, 21, 3)
	for _, replicas := range []int{1, 3} {
		large := c.create(200<<40, replicas)
		c.until("the large volume is ready", 30*time.Second, func() bool { return c.state(large) == meta.Ready })
	}
	for _, replicas := range []int{1, 3} {
		small := c.create(gib, replicas)
		c.until("a small volume is ready", 5*time.Second, func() bool { return c.state(small) == meta.Ready })
	}
	held := map[block.DiskID]int{}
	for _, g := range c.groups() {
		for _, r := range g.Replicas {
			if held[r.Disk]++; held[r.Disk] > 70 {
				t.Fatalf("disk %s has more than two thirds of its groups", r.Disk)
			}
		}
	}
	c.check()
}

// keys returns the number of groups' keys, which include those of groups that have ended.
func (c *cluster) keys() int {
	kvs, _, err := c.admin.List(background, meta.GroupsPrefix)
	c.must(err)
	return len(kvs)
}

func TestGroupsWithoutVolumesAreRemoved(t *testing.T) {
	c := newCluster(t, 22, 3)
	old := meta.Put(meta.NodeKey(9), meta.EncodeNode(meta.NodeMeta{ID: 9}), 0) // has no level
	_, err := c.admin.Txn(background, meta.Txn{Then: []meta.Op{old}})
	c.must(err)
	for range 2 {
		c.create(10*gib, 3)
	}
	c.until("the volumes are ready", 5*time.Second,
		func() bool {
			return c.volumeNamed("vol1").State == meta.Ready && c.volumeNamed("vol2").State == meta.Ready
		})
	_, err = meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.world.RunFor(3 * time.Minute)
	had := c.keys()
	c.check()
	if _, err = meta.DeleteVolume(background, c.admin, "vol2"); err != nil || had == 0 {
		t.Fatal("the groups of a volume are gone", err)
	}
	c.world.RunFor(3 * time.Minute)
	if now := c.keys(); now != had {
		t.Fatalf("%d of %d groups were removed, although a node does not know how", had-now, had)
	}
	_, err = c.admin.Txn(background, meta.Txn{Then: []meta.Op{meta.Delete(meta.NodeKey(9))}})
	c.must(err)
	c.until("the groups are gone", 3*time.Minute, func() bool { return c.keys() == 0 })
	last := c.create(10*gib, 3)
	c.until("a volume gets new groups", 5*time.Second, func() bool { return c.state(last) == meta.Ready })
	c.check()
}

func (c *cluster) volumeNamed(name string) meta.VolumeMeta {
	c.t.Helper()
	v, err := meta.FindVolume(background, c.admin, name)
	c.must(err)
	return v
}

// TestNoVolumeGetsAGroupThatEnds: volumes come just as their groups have been unused for long
// enough, while coordinators change.
func TestNoVolumeGetsAGroupThatEnds(t *testing.T) {
	for seed := range uint64(25) {
		c := newCluster(t, 2200+seed, 3)
		r := c.world.Rand()
		for i := range 6 {
			id := c.create(10*gib, 1+2*r.IntN(2))
			c.until(fmt.Sprintf("seed %d: volume %d is ready", seed, i), 30*time.Second,
				func() bool { return c.state(id) == meta.Ready })
			c.check()
			_, err := meta.DeleteVolume(background, c.admin, fmt.Sprintf("vol%d", c.volumes))
			c.must(err)
			c.until("the volume is gone", 30*time.Second, func() bool { return c.gone(id) })
			c.world.RunFor(59*time.Second + time.Duration(r.IntN(2000))*time.Millisecond)
			if leader := c.leader(); leader != nil && r.IntN(3) == 0 {
				leader.restart()
			}
			if t.Failed() {
				t.Fatalf("seed %d", seed)
			}
		}
		c.until(fmt.Sprintf("seed %d: all groups are gone", seed), 5*time.Minute, func() bool { return c.keys() == 0 })
	}
}

// TestNoVolumeGetsAGroupThatHasEnded: a coordinator that does not see the end of a group, because the
// catalog is slow, gives it no volume.
func TestNoVolumeGetsAGroupThatHasEnded(t *testing.T) {
	c := newCluster(t, 23, 3)
	old := c.create(10*gib, 3)
	c.until("the volume is ready", 5*time.Second, func() bool { return c.state(old) == meta.Ready })
	_, err := meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.until("the volume is gone", 5*time.Second, func() bool { return c.gone(old) })
	leader, had := c.leader(), len(c.groups())
	c.world.RunFor(50 * time.Second)
	leader.store.blind = meta.GroupsPrefix
	c.until("a group has ended", 30*time.Second, func() bool { return len(c.groups()) < had })
	id := c.create(10*gib, 3)
	c.world.RunFor(10 * time.Second)
	c.check()
	leader.store.blind = ""
	c.until("the next volume is ready", 10*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.check()
}
