package node_test

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// rewrite changes a volume in the catalog behind the back of its rules.
func (l *lab) rewrite(id block.VolumeID, change func(*meta.VolumeMeta)) {
	l.t.Helper()
	store := l.meta.Client()
	l.eventually("the volume is changed", func() bool {
		kv, _ := store.Get(l.ctx, meta.VolumeKey(id))
		v, err := meta.DecodeVolume(kv)
		if err != nil {
			l.t.Fatal(err)
		}
		change(&v)
		r, _ := store.Txn(l.ctx, meta.Txn{If: []meta.Cond{meta.Unchanged(kv)},
			Then: []meta.Op{meta.Put(kv.Key, meta.EncodeVolume(v), 0)}})
		return r.Succeeded
	})
}

// deleteInGroups deletes a volume as the coordinator would.
func (c *client) deleteInGroups(v meta.VolumeMeta) {
	for _, g := range v.Groups() {
		c.must(wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
			Type: wire.CmdDelete, Cluster: c.l.cluster, Volume: v.ID, Epoch: 9, Layout: v.Layout}}, nil)
	}
	c.l.forgetVolume(v)
}

// A group ends only after its leader has deleted the uploads in its folder, when their time has come. Objects
// that it cannot judge stay, and a check counts them.
func TestUploadsEndWithTheirGroup(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newKeepingLab(t, s)
	v := l.volume("demo", 4<<20)
	c := newClient(l)
	c.attach(v, 1).write(0, 0, pattern(1, 100))
	l.eventually("all is cold", func() bool { return c.allCold(v.ID) })
	g, _ := v.Group(0)
	_, term := l.termOf(g)
	name := func(term uint64, n int) string { return fmt.Sprintf("%d/%d-1-ab-%d", g, term, n) }
	strange := []string{name(term-1, 1), name(term-1, 2)}
	for _, name := range strange {
		s.lay(name, block.VolumeID{9})
	}
	c.deleteInGroups(v)
	l.eventually("the volume's object is deleted", func() bool { l.grow(4 * time.Hour); return s.count() <= 2 })
	l.nodes[0].stop()
	l.nodes[0].start()
	_, term = l.termOf(g)
	s.lay(name(term-1, 3), v.ID)
	s.lay(name(term, 4), v.ID)
	for range 3 {
		l.markUnused()
		l.grow(time.Hour)
		c.check([]block.GroupID{g})
	}
	if s.count() != 4 ||
		!slices.ContainsFunc(l.groupKeys(), func(m meta.GroupMeta) bool { return m.ID == g && !m.Ended }) {
		t.Fatalf("before the uploads are due, there are %v and the groups %v", s.names(), l.groupKeys())
	}
	l.eventually("no group is left", func() bool {
		l.markUnused()
		l.grow(time.Hour)
		return len(l.groupKeys()) == 0
	})
	if !slices.Equal(s.names(), strange) {
		t.Errorf("the group has left %v", s.names())
	}
	l.eventually("a check counts what is left", func() bool {
		c.orderID++
		var found *wire.TierCheck
		l.eventually("the folders are listed", func() bool {
			found = c.tierReport(1, wire.Request{Kind: wire.ReqTier, Nonce: 1000 + c.orderID}).Check
			return !found.Unsurveyed
		})
		return found.Strays == 2 && len(found.Dirs) == 1
	})
}

// A check is not finished while the store does not list its folders.
func TestCheckWithoutAListing(t *testing.T) {
	t.Parallel()
	s := newShelf()
	c := newClient(newColdLab(t, 1, func(int) *shelf { return s }))
	s.set(block.Errorf(block.Unavailable, "the shelf fell down"))
	check := func() *wire.TierCheck { return c.tierReport(1, wire.Request{Kind: wire.ReqTier, Nonce: 5}).Check }
	c.l.eventually("the problem is told", func() bool {
		found := check()
		if !found.Unsurveyed {
			t.Fatal("the check is finished")
		}
		return found.Problem != ""
	})
	s.set(nil)
	c.l.eventually("the check ends", func() bool { return !check().Unsurveyed })
}

// A calendar that is a year ahead does not shorten the time for which objects are kept.
func TestWrongDateDeletesNoObject(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newKeepingLab(t, s)
	v := l.volume("demo", 4<<20)
	c := newClient(l)
	a := c.attach(v, 1)
	for i := range 2 {
		a.write(0, 0, pattern(i, 100))
		c.orderID++
		l.eventually("all is cold", func() bool { return c.allCold(v.ID) && s.count() == i+1 })
	}
	l.eventually("one object is not needed", func() bool { c.order(v.ID); n, _ := c.spare(); return n == 1 })
	l.grow(time.Hour)
	l.misdated.Store(int64(365 * 24 * time.Hour))
	for range 4 {
		l.grow(2 * time.Hour)
		c.check(v.Groups())
	}
	if s.count() != 2 {
		t.Fatal("an object is deleted after 9 of 10 hours")
	}
	l.eventually("it is deleted", func() bool { l.grow(time.Hour); return s.count() == 1 })
}

// What a clone with tier=never reads from stays on the disks.
func TestParentOfAHotCloneStaysHot(t *testing.T) {
	t.Parallel()
	s := newShelf()
	l := newColdLab(t, 1, func(int) *shelf { return s })
	top, middle, clone, other := l.volume("top", 4<<20), l.volume("middle", 4<<20), l.volume("clone", 4<<20),
		l.volume("other", 4<<20)
	for _, pair := range [][2]meta.VolumeMeta{{middle, top}, {clone, middle}} {
		l.rewrite(pair[0].ID, func(v *meta.VolumeMeta) {
			v.Parent = &meta.ParentMeta{Volume: pair[1].ID, Generation: 1, SizeBytes: v.SizeBytes}
		})
	}
	l.setTier("clone", -1)
	c := newClient(l)
	for _, v := range []meta.VolumeMeta{top, other} {
		c.attach(v, 1).write(0, 0, pattern(1, 16))
	}
	becomes := func(v meta.VolumeMeta) {
		l.eventually(v.Name+" is cold", func() bool { l.grow(coldLabAfter); return c.coldOf()[v.ID] > 0 })
	}
	becomes(other)
	if l.grow(coldLabAfter); c.coldOf()[top.ID] > 0 {
		t.Fatal("the clone's ancestor is cold")
	}
	l.setTier("clone", 0)
	becomes(top)
}

// A disk that fills up says what the trash and expendable snapshots have on it.
func TestCensus(t *testing.T) {
	t.Parallel()
	l := &lab{t: t, ctx: context.Background(), cluster: block.NewUUID(), meta: meta.NewMem(clock.System{}),
		fabric: inproc.NewFabric(nil), capacity: 256 << 20, age: 100 * time.Millisecond}
	l.add(1, func(*stateMachine) {})
	v, old, rest := l.volume("demo", 4<<20), l.volume("old", 4<<20), l.volume("rest", 256<<20)
	c := newClient(l)
	c.attach(old, 1).write(0, 0, pattern(1, 7))
	l.rewrite(old.ID, func(v *meta.VolumeMeta) { v.Trash, v.Epoch = &meta.TrashMeta{Name: "old", Hours: 24}, 1 })
	// Snapshots 1 and 2 share 30 blocks. 2 has 20 to itself, and 3 and 4 share 10.
	all := meta.SnapshotsMeta{V: meta.Format, Volume: v.ID}
	for i, blocks := range []int{50, 20, 50, 0, 10} {
		if a := c.attach(v, block.Epoch(i+1)); blocks > 0 {
			a.write(0, 0, pattern(i, blocks))
		}
		if i < 4 {
			all.Snapshots = append(all.Snapshots, meta.Snapshot{ID: block.NewUUID(), Name: fmt.Sprint(i),
				Generation: v.Generation, SizeBytes: v.SizeBytes, State: meta.SnapshotReady, Expendable: i > 0})
			v.Generation++
		}
	}
	l.rewrite(v.ID, func(now *meta.VolumeMeta) { now.Generation = v.Generation })
	value, _ := json.Marshal(all)
	if _, err := l.meta.Client().Txn(l.ctx,
		meta.Txn{Then: []meta.Op{meta.Put(meta.SnapshotsKey(v.ID), value, 0)}}); err != nil {
		t.Fatal(err)
	}
	filling := func() []wire.DiskUse { return c.tierReport(1, wire.Request{Kind: wire.ReqTier}).Filling }
	a, n := c.attach(rest, 1), 0
	l.eventually("the disk fills up", func() bool {
		if a.put(n) == wire.StatusOK {
			n++
		}
		return len(filling()) > 0
	})
	want := []wire.HeldBytes{{Volume: v.ID, First: 2, Last: 2, Bytes: 20 * block.Size},
		{Volume: v.ID, First: 3, Last: 4, Bytes: 10 * block.Size}}
	var use wire.DiskUse
	l.eventually("the snapshots are counted", func() bool {
		if all := filling(); len(all) > 0 {
			use = all[0]
		} else if a.put(n) == wire.StatusOK {
			n++
		}
		return slices.Equal(use.Held, want)
	})
	if !slices.Equal(use.Trash, []wire.VolumeUsage{{Volume: old.ID, Bytes: 7 * block.Size}}) {
		t.Errorf("the trash has %v", use.Trash)
	}
	c.deleteInGroups(old)
	l.eventually("a deleted volume counts no more", func() bool {
		all := filling()
		return len(all) == 0 || all[0].Freeing == 0 && len(all[0].Trash) == 0
	})
}
