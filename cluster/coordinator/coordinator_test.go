package coordinator_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
)

const gib = 1 << 30

func TestAVolumeGetsItsGroups(t *testing.T) {
	for _, nodes := range []int{1, 3, 5} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			c := newCluster(t, 1, nodes)
			id := c.create(10*gib, 0)
			c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
			v := c.volume(id)
			if len(v.Spans) != 1 || len(v.Spans[0]) != max(2*nodes, 4) || v.Layout != 1 || v.Waiting != "" {
				t.Fatalf("%+v", v)
			}
			c.check()
			groups, err := meta.ListGroups(background, c.admin)
			c.must(err)
			if len(groups) != len(v.Spans[0]) {
				t.Fatalf("%d groups were made for a volume of %d", len(groups), len(v.Spans[0]))
			}
		})
	}
}

func TestManyVolumesShareTheGroups(t *testing.T) {
	c := newCluster(t, 2, 3)
	var ids []block.VolumeID
	for range 40 {
		ids = append(ids, c.create(100*gib, 3))
	}
	c.until("all are ready", 20*time.Second, func() bool {
		for _, id := range ids {
			if c.state(id) != meta.Ready {
				return false
			}
		}
		return true
	})
	c.check()
	load := map[block.GroupID]int{}
	for _, id := range ids {
		for _, g := range c.volume(id).Groups() {
			load[g]++
		}
	}
	groups, err := meta.ListGroups(background, c.admin)
	c.must(err)
	// 40 x 100 GiB would take 78 groups of at most 51 GiB each. The disks may have fewer.
	if len(groups) != 33 {
		t.Fatalf("%d groups", len(groups))
	}
	for g, n := range load {
		if n > 8 {
			t.Errorf("group %d has %d volumes, the average is %d", g, n, 40*6/len(groups))
		}
	}
}

func TestGrowthAppendsSpans(t *testing.T) {
	c := newCluster(t, 3, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	before := c.volume(id)
	_, err := meta.WantSize(background, c.admin, id, 3*block.SpanBytes-512)
	c.must(err)
	c.until("the spans are there", 5*time.Second, func() bool { return len(c.volume(id).Spans) == 3 })
	v := c.volume(id)
	if v.State != meta.Ready || v.SizeBytes != before.SizeBytes || v.Layout <= before.Layout ||
		fmt.Sprint(v.Spans[0]) != fmt.Sprint(before.Spans[0]) {
		t.Fatalf("grown from %+v to %+v", before, v)
	}
	_, err = meta.UpdateVolume(background, c.admin, id, 0,
		func(v *meta.VolumeMeta) error { v.SizeBytes = v.WantBytes; return nil })
	c.must(err)
	v = c.volume(id)
	if v.WantBytes != 0 || v.Settings != before.Settings+1 {
		t.Fatalf("%+v", v)
	}
	c.check()
}

func TestDeletionTellsEveryGroup(t *testing.T) {
	c := newCluster(t, 4, 3)
	c.deleteFails = 30
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	v, err := meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	if _, err := meta.FindVolume(background, c.admin, "vol1"); err == nil || block.KindOf(err) != block.NotFound {
		t.Fatalf("a deleted volume's name: %v", err)
	}
	c.until("the volume is gone", 20*time.Second, func() bool { return c.gone(id) })
	c.checkDeleted(v)
}

// TestSnapshotsAreDropped: every group learns that a snapshot was removed. One whose gateway died while
// it took it stays, and is ready once another owner writes. A restored store may have forgotten that it
// was finished.
func TestSnapshotsAreDropped(t *testing.T) {
	c := newCluster(t, 4, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	lease, err := c.admin.Grant(background, time.Hour)
	c.must(err)
	_, err = meta.AcquireOwner(background, c.admin, id, meta.OwnerMeta{Gateway: "g1", Nonce: 7, Addr: "g1"}, lease)
	c.must(err)
	var of []meta.Snapshot
	for i, name := range []string{"kept", "removed", "unfinished"} {
		begun, err := meta.BeginSnapshots(background, c.admin, []meta.Begin{{Volume: id, By: 7, Now: 1,
			Want: meta.Snapshot{ID: block.VolumeID{1, byte(i)}, Name: name}}})
		c.must(err)
		s := begun[0].Snapshot
		if of = append(of, s); i < 2 {
			c.must(meta.FinishSnapshot(background, c.admin, id, s.ID))
		}
	}
	c.must(meta.RemoveSnapshot(background, c.admin, id, of[1].ID))
	left := func() int {
		all, err := meta.GetSnapshots(background, c.admin, id)
		c.must(err)
		return len(all.Snapshots)
	}
	c.until("the removed one is gone", 10*time.Second, func() bool { return left() == 2 })
	ready := func() bool {
		_, _, err := meta.FindSnapshot(background, c.admin, "vol1@unfinished")
		return err == nil
	}
	c.must(meta.ReleaseOwner(background, c.admin, id, 7))
	c.world.RunFor(10 * time.Second)
	if left() != 2 || ready() {
		t.Fatal("a snapshot is gone or ready, although no owner has ended its generation in the groups")
	}
	_, err = meta.AcquireOwner(background, c.admin, id, meta.OwnerMeta{Gateway: "g2", Nonce: 8, Addr: "g2"}, lease)
	c.must(err)
	c.until("the unfinished one is ready", 10*time.Second, ready)
	for _, g := range c.volume(id).Groups() {
		for i, s := range of {
			if told := c.dropped[fmt.Sprint(id, s.Generation, g)]; told != (i == 1) {
				t.Errorf("group %d was told to drop %s: %v", g, s.Name, told)
			}
		}
	}
}

// TestSnapshotsStayWhileGroupsAreAway: groups without a majority may have a clone that a restored store
// lacks. No snapshot is dropped before they had time to tell.
func TestSnapshotsStayWhileGroupsAreAway(t *testing.T) {
	c := newCluster(t, 5, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	lease, err := c.admin.Grant(background, time.Hour)
	c.must(err)
	_, err = meta.AcquireOwner(background, c.admin, id, meta.OwnerMeta{Gateway: "g1", Nonce: 7, Addr: "g1"}, lease)
	c.must(err)
	s := meta.Snapshot{ID: block.VolumeID{1}, Name: "monday"}
	_, err = meta.BeginSnapshots(background, c.admin, []meta.Begin{{Volume: id, By: 7, Now: 1, Want: s}})
	c.must(err)
	c.must(meta.FinishSnapshot(background, c.admin, id, s.ID))
	leader := c.leader()
	for _, n := range c.nodes {
		if n != leader {
			n.kill()
		}
	}
	c.until("two nodes are gone", time.Minute, func() bool { return c.live() == 1 })
	c.must(meta.RemoveSnapshot(background, c.admin, id, s.ID))
	c.world.RunFor(30 * time.Second)
	for _, n := range c.nodes {
		if n != leader {
			n.start()
		}
	}
	c.until("the nodes are back", time.Minute, func() bool { return c.live() == 3 })
	c.world.RunFor(5 * time.Second)
	if len(c.dropped) > 0 {
		t.Fatal("a snapshot was dropped before all groups could tell of clones")
	}
	c.until("the snapshot is dropped", 10*time.Second, func() bool { return len(c.dropped) > 0 })
}

// TestDeletionTellsGroupsThatItCannotRead: the groups' keys come from a newer build, or are missing
// in a restored store. These groups must receive the deletion too, or they would bring the volume
// back.
func TestDeletionTellsGroupsThatItCannotRead(t *testing.T) {
	c := newCluster(t, 13, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	v := *c.volume(id)
	_, err := c.admin.Txn(background, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(v.Spans[0][0]),
		[]byte(`{"v":99}`), 0)}})
	c.must(err)
	old := c.leader()
	old.kill()
	c.until("another leads", 30*time.Second, func() bool { l := c.leader(); return l != nil && l != old })
	_, err = meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.until("the volume is gone", 20*time.Second, func() bool { return c.gone(id) })
	c.checkDeleted(v)
}

// TestDeletionPassesByErasedGroups: a restored store lacks the volume's groups, and they do not answer.
// The deletion waits for them only while a node is away that could have them.
func TestDeletionPassesByErasedGroups(t *testing.T) {
	c := newCluster(t, 13, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.silent[id] = true
	away := c.leader()
	away.kill()
	for _, g := range c.volume(id).Groups() {
		_, err := c.admin.Txn(background, meta.Txn{Then: []meta.Op{meta.Delete(meta.GroupKey(g))}})
		c.must(err)
	}
	_, err := meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.world.RunFor(time.Minute)
	if c.gone(id) {
		t.Fatal("the volume is gone while a node is away")
	}
	away.start()
	c.until("the volume is gone", time.Minute, func() bool { return c.gone(id) })
}

// TestDeletionWithASlowClock: the timer of a new coordinator's wait fires before its clock shows the end.
func TestDeletionWithASlowClock(t *testing.T) {
	c := newCluster(t, 13, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	old := c.leader()
	old.kill()
	c.until("another leads", 30*time.Second, func() bool { l := c.leader(); return l != nil && l != old })
	_, err := meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.world.RunFor(time.Second)
	c.leader().loop.SetClock(0.9, 0)
	c.until("the volume is gone", 12*time.Second, func() bool { return c.gone(id) })
}

// TestDeletionsPassByGroupsWithoutAMajority: volumes in groups that do not answer, because their
// nodes are gone, must not delay the deletion of others.
func TestDeletionsPassByGroupsWithoutAMajority(t *testing.T) {
	c := newCluster(t, 14, 3)
	var ids []block.VolumeID
	for range 12 {
		ids = append(ids, c.create(10*gib, 3))
	}
	for i, id := range ids {
		c.until("the volumes are ready", 10*time.Second, func() bool { return c.state(id) == meta.Ready })
		c.silent[id] = i < 10
	}
	for i := range ids {
		_, err := meta.DeleteVolume(background, c.admin, fmt.Sprint("vol", i+1))
		c.must(err)
	}
	c.until("the others are gone", 2*time.Minute, func() bool { return c.gone(ids[10]) && c.gone(ids[11]) })
	clear(c.silent)
	for _, id := range ids {
		c.until("all are gone", time.Minute, func() bool { return c.gone(id) })
	}
}

// TestADeletionThatARestoreUndidIsNotCarriedOut: etcd was restored to a time before the
// deletion, and no group had received it. The volume exists again and may be in use.
func TestADeletionThatARestoreUndidIsNotCarriedOut(t *testing.T) {
	c := newCluster(t, 15, 3)
	id := c.create(10*gib, 3)
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	backup := c.mem.Backup()
	c.silent[id] = true
	_, err := meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.world.RunFor(2 * time.Second)
	c.mem.Restore(backup)
	c.world.RunFor(2 * time.Second)
	clear(c.silent)
	c.world.RunFor(time.Minute)
	if c.state(id) != meta.Ready || len(c.deleted) != 0 {
		t.Fatalf("volume in state %s; told of its deletion: %v", c.state(id), c.deleted)
	}
	_, err = meta.DeleteVolume(background, c.admin, "vol1")
	c.must(err)
	c.until("it is deleted when asked for again", 10*time.Second, func() bool { return c.gone(id) })
}

func TestAVolumeWaitsForNodesAndSaysSo(t *testing.T) {
	c := newCluster(t, 5, 3)
	c.nodes[0].kill()
	c.nodes[1].kill()
	c.until("two nodes are dead and the third leads", 30*time.Second,
		func() bool { return c.live() == 1 && c.leader() != nil })
	id := c.create(gib, 3)
	c.until("it says what it waits for", 5*time.Second,
		func() bool { return strings.Contains(c.volume(id).Waiting, "2 nodes that are up, 1 are") })
	small := c.create(gib, 1)
	c.until("another volume does not wait for it", 5*time.Second, func() bool { return c.state(small) == meta.Ready })
	c.nodes[0].start()
	c.until("it is ready after the node came back", 20*time.Second, func() bool { return c.state(id) == meta.Ready })
	if w := c.volume(id).Waiting; w != "" {
		t.Fatalf("ready and waiting: %s", w)
	}
	c.check()
}

// A node dies before it has made its replicas of new groups. The volume does not wait for the node.
// Once the node is gone for good, these groups must get other replicas without an operator, because
// there is no command for that.
func TestADeadNodeDoesNotHoldUpOtherGroups(t *testing.T) {
	c := newCluster(t, 6, 4)
	// Groups are ordered on node 4, which dies before it has created them.
	victim := c.nodes[3]
	if c.leader() == victim {
		victim = c.nodes[2]
	}
	victim.loop.Pause()
	id := c.create(gib, 3)
	c.world.RunFor(time.Second)
	victim.kill()
	c.until("it is ready without that node", 20*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.check()
	groups, err := meta.ListGroups(background, c.admin)
	c.must(err)
	for _, g := range c.volume(id).Groups() {
		for _, r := range groups[g-1].Replicas {
			if r.Node == victim.id {
				t.Errorf("group %d lives on the dead node", g)
			}
		}
	}
	// The node is gone for good. The groups that it was to join still work, but would be reported
	// as degraded forever.
	disk := victim.disks[0].ID
	if c.whole(3, disk) {
		t.Fatal("no group was ordered there: the test proves nothing")
	}
	c.must(meta.SetDiskFailed(background, c.admin, victim.id, disk))
	c.until("all groups are whole", 20*time.Second, func() bool { return c.whole(3, disk) })
	c.check()
}

func TestStopHandsOver(t *testing.T) {
	c := newCluster(t, 7, 3)
	old := c.leader()
	stopped := false
	old.loop.Post(func() { old.coord.Stop(func() { stopped = true }) })
	c.until("another leads at once", 2*time.Second,
		func() bool { l := c.leader(); return stopped && l != nil && l != old })
}

// TestADeposedCoordinatorChangesNothing checks a coordinator that still believes that it is
// elected, and continues its work, although another one has been elected.
func TestADeposedCoordinatorChangesNothing(t *testing.T) {
	for _, how := range []string{"paused", "cut off"} {
		for seed := range uint64(20) {
			t.Run(fmt.Sprint(how, seed), func(t *testing.T) {
				c := newCluster(t, 100+seed, 3)
				old := c.leader()
				ids := []block.VolumeID{c.create(10*gib, 3), c.create(10*gib, 1)}
				c.world.RunFor(time.Duration(c.world.Rand().IntN(8000)) * time.Microsecond)
				if how == "paused" {
					old.loop.Pause()
				} else {
					old.client.SetCut(true)
				}
				c.until("another leads", 30*time.Second, func() bool { l := c.leader(); return l != nil && l != old })
				took := old.store.took
				// More work, so that both have something to do.
				for range 3 {
					ids = append(ids, c.create(10*gib, 3))
				}
				if how == "paused" {
					if !old.coord.Leading() {
						t.Fatal("the paused one knows already; the test tests nothing")
					}
					old.loop.Resume()
				} else {
					old.client.SetCut(false)
				}
				c.until("all are ready", 30*time.Second, func() bool {
					for _, id := range ids {
						if c.state(id) != meta.Ready {
							return false
						}
					}
					return true
				})
				c.until("the old one knows", 30*time.Second, func() bool { return !old.coord.Leading() })
				if old.store.took != took {
					t.Errorf("the deposed coordinator changed the catalog %d times", old.store.took-took)
				}
				c.check()
			})
		}
	}
}

// script is the workload for every crash point: creation, growth and deletion.
func script(c *cluster) (done func() bool, deleted func() meta.VolumeMeta) {
	keep := c.create(10*gib, 3)
	other := c.create(10*gib, 1)
	grown, removed := false, false
	var gone meta.VolumeMeta
	return func() bool {
		if !grown && c.state(keep) == meta.Ready {
			_, err := meta.WantSize(background, c.admin, keep, 2*block.SpanBytes)
			c.must(err)
			grown = true
		}
		if !removed && c.state(other) == meta.Ready {
			var err error
			gone, err = meta.DeleteVolume(background, c.admin, "vol2")
			c.must(err)
			removed = true
		}
		return grown && removed && len(c.volume(keep).Spans) == 2 && c.gone(other)
	}, func() meta.VolumeMeta { return gone }
}

// TestACrashAtEveryStep kills the leader at its n-th store call, before or after the call takes
// effect. It does so for every n, until the script ends with fewer calls.
func TestACrashAtEveryStep(t *testing.T) {
	for _, fault := range []meta.Fault{meta.Refuse, meta.LoseResponse} {
		for n := 1; ; n++ {
			c := newCluster(t, uint64(n), 3)
			leader := c.leader()
			calls, crashed := 0, false
			leader.client.Inject(func(meta.Call) meta.Fault {
				if calls++; calls != n {
					return meta.NoFault
				}
				crashed = true
				leader.kill()
				return fault
			})
			done, deleted := script(c)
			if !c.world.RunUntil(60*time.Second, func() bool {
				if crashed && leader.loop.Dead() {
					leader.start()
				}
				return done()
			}) {
				t.Fatalf("crash at call %d (fault %d): the script never ended", n, fault)
			}
			c.check()
			c.checkDeleted(deleted())
			if t.Failed() {
				t.Fatalf("crash at call %d (fault %d)", n, fault)
			}
			if !crashed {
				if n < 20 {
					t.Fatalf("the script took %d calls only", n)
				}
				break
			}
		}
	}
}

// TestFaultsEverywhere: nodes are killed, paused and cut off, etcd becomes unavailable, and
// calls fail before or after they take effect. When the faults end, everything recovers.
func TestFaultsEverywhere(t *testing.T) {
	seeds := uint64(60)
	if testtag.Long {
		seeds = 3000
	}
	for seed := range seeds {
		c := newCluster(t, 1000+seed, 3)
		c.deleteFails = 20
		r := c.world.Rand()
		faulty := true
		inject := func(n *node) {
			n.client.Inject(func(meta.Call) meta.Fault {
				if !faulty {
					return meta.NoFault
				}
				switch r.IntN(20) {
				case 0:
					return meta.Refuse
				case 1:
					return meta.LoseResponse
				}
				return meta.NoFault
			})
		}
		for _, n := range c.nodes {
			inject(n)
		}
		done, deleted := script(c)
		for range 12 {
			c.world.RunFor(time.Duration(r.IntN(1500)) * time.Millisecond)
			done()
			n := c.nodes[r.IntN(3)]
			switch r.IntN(6) {
			case 0:
				n.restart()
				inject(n)
			case 1:
				n.client.SetCut(true)
			case 2:
				n.client.SetCut(false)
			case 3:
				n.loop.Pause()
			case 4:
				n.loop.Resume()
			case 5:
				c.mem.SetDown(true)
				c.world.RunFor(time.Duration(r.IntN(8000)) * time.Millisecond)
				c.mem.SetDown(false)
			}
			c.check()
		}
		faulty = false
		for _, n := range c.nodes {
			n.loop.Resume()
			n.client.SetCut(false)
		}
		if !c.world.RunUntil(60*time.Second, done) {
			t.Fatalf("seed %d: the script never ended", seed)
		}
		c.check()
		c.checkDeleted(deleted())
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}
}

// TestLosersCampaignAtOnePace: a candidate that has lost many campaigns calls etcd as often as
// one that has lost a single one.
func TestLosersCampaignAtOnePace(t *testing.T) {
	c := newCluster(t, 11, 3)
	key, err := c.admin.Get(background, meta.ElectionKey)
	c.must(err)
	for range 20 {
		for _, op := range []meta.Op{meta.Delete(meta.ElectionKey), meta.Put(meta.ElectionKey, key.Value, key.Lease)} {
			_, err := c.admin.Txn(background, meta.Txn{Then: []meta.Op{op}})
			c.must(err)
		}
		c.world.RunFor(time.Second)
	}
	before := map[*node]int{}
	for _, n := range c.nodes {
		before[n] = n.store.sent
	}
	leader := c.leader()
	const turns = 10
	c.world.RunFor(turns * meta.NodeTTL)
	for _, n := range c.nodes {
		if sent := n.store.sent - before[n]; n != leader && sent > turns+1 {
			t.Errorf("node %d sent %d campaigns in %d turns", n.id, sent, turns)
		}
	}
}

// TestNoLayoutsAfterARestore: etcd is restored to a time before a volume got its groups, and
// others immediately raise its revision above the last one seen (as `etcdctl snapshot restore
// --bump-revision` does). The volume must not get other groups before those that hold its data can
// report it.
func TestNoLayoutsAfterARestore(t *testing.T) {
	c := newCluster(t, 12, 3)
	first := c.create(10*gib, 3)
	c.until("there are groups", 3*time.Second, func() bool { return c.state(first) == meta.Ready })
	id := c.create(10*gib, 3)
	backup := c.mem.Backup()
	c.until("the volume is ready", 3*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.world.RunFor(time.Second)
	c.mem.Restore(backup)
	for range 100 {
		_, err := c.admin.Txn(background, meta.Txn{Then: []meta.Op{meta.Put("/other", []byte("v"), 0)}})
		c.must(err)
	}
	c.world.RunFor(5 * time.Second)
	if v := c.volume(id); v.State != meta.Creating {
		t.Errorf("laid out again: %+v", v)
	}
	c.until("it is laid out, as nobody knows it", 10*time.Second, func() bool { return c.state(id) == meta.Ready })
}

// TestNoLayoutsAfterARestoreOfNoGroups: when the backup was made, the first volume was still
// waiting for a node. So the restored store has no groups at all.
func TestNoLayoutsAfterARestoreOfNoGroups(t *testing.T) {
	c := newCluster(t, 16, 3)
	c.nodes[0].kill()
	c.nodes[1].kill()
	c.until("two nodes are dead and the third leads", 30*time.Second,
		func() bool { return c.live() == 1 && c.leader() != nil })
	id := c.create(10*gib, 3)
	c.world.RunFor(3 * time.Second)
	backup := c.mem.Backup()
	c.nodes[0].start()
	c.until("the volume is ready", 20*time.Second, func() bool { return c.state(id) == meta.Ready })
	c.world.RunFor(time.Second)
	c.mem.Restore(backup)
	c.world.RunFor(7 * time.Second)
	if v := c.volume(id); v.State != meta.Creating {
		t.Errorf("laid out again: %+v", v)
	}
}
