package meta_test

import (
	"slices"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func member(r int, node, disk int) meta.MemberMeta {
	return meta.MemberMeta{Replica: block.ReplicaID(r), Node: block.NodeID(node), Disk: block.DiskID{byte(disk)}}
}

// replaced returns the members of group 1 of a fixture's ready volume, after replica 4 on node 2
// and another disk has replaced replica 2.
func replaced() meta.Membership {
	first := []meta.MemberMeta{member(1, 1, 1), member(2, 2, 2), member(3, 3, 3)}
	return meta.Membership{Index: 40, Last: 4, Era: 1, Members: []meta.MemberMeta{first[0], first[2], member(4, 2, 9)},
		Born: first}
}

func (f *fixture) put(g meta.GroupMeta) {
	f.Helper()
	_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(meta.GroupKey(g.ID), meta.EncodeGroup(g), 0)}})
	f.ok(err)
}

func (f *fixture) group(id block.GroupID) meta.GroupMeta {
	f.Helper()
	g, err := meta.GetGroup(ctx, f.s, id)
	f.ok(err)
	return g
}

// born returns a group as it was written at its creation.
func born(id block.GroupID) meta.GroupMeta {
	g := meta.GroupMeta{ID: id, Era: 1}
	for i := range 3 {
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: block.NodeID(i + 1), Disk: block.DiskID{byte(i + 1)},
			Replica: block.ReplicaID(i + 1), Created: true})
	}
	return g
}

func TestReconcileGroup(t *testing.T) {
	now := replaced()
	check := func(f *fixture, removed ...meta.MemberMeta) {
		f.Helper()
		g := f.group(1)
		if !g.Complete() || g.ConfVersion != 40 || g.LastReplica < 4 ||
			!slices.Equal(g.BirthMembers(), now.Born) || g.Era != 1 {
			f.Errorf("%+v", g)
		}
		for _, m := range now.Members {
			if !slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Member() == m }) {
				f.Errorf("%+v lacks %v", g, m)
			}
		}
		var gone []meta.MemberMeta
		for _, r := range g.Removed {
			gone = append(gone, r.Member())
		}
		if !slices.Equal(gone, removed) || len(g.Replicas) != 3 {
			f.Errorf("%+v, %v are to be removed", g, removed)
		}
		if !g.Agrees(now) {
			f.Error("it does not agree with what it was told")
		}
	}
	t.Run("missing", func(t *testing.T) {
		f := newFixture(t, 3)
		f.ok(meta.ReconcileGroup(ctx, f.s, 1, now))
		check(f)
		kv, err := f.s.Get(ctx, meta.GroupCounterKey)
		f.ok(err)
		if n, err := meta.DecodeCounter(kv); err != nil || n != 1 {
			t.Errorf("the counter of groups is %d, %v", n, err)
		}
	})
	t.Run("older", func(t *testing.T) {
		f := newFixture(t, 3)
		f.put(born(1))
		f.ok(meta.ReconcileGroup(ctx, f.s, 1, now))
		check(f, member(2, 2, 2))
	})
	t.Run("an id given out twice", func(t *testing.T) {
		f := newFixture(t, 3)
		g := born(1)
		g.Born, g.LastReplica = g.BirthMembers(), 4
		g.Replicas[1].Leaving = true
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: 5, Disk: block.DiskID{5}, Replica: 4, Joining: true,
			Created: true})
		f.put(g)
		f.ok(meta.EndReplacement(ctx, f.s, 1, 4, now))
		check(f, member(2, 2, 2), member(4, 5, 5))
	})
	t.Run("an order that is not begun", func(t *testing.T) {
		f := newFixture(t, 3)
		g := born(1)
		g.Born, g.LastReplica = g.BirthMembers(), 4
		g.Replicas[1].Leaving = true
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: 5, Disk: block.DiskID{5}, Replica: 4, Joining: true})
		f.put(g)
		f.ok(meta.ReconcileGroup(ctx, f.s, 1, now))
		check(f, member(2, 2, 2), member(4, 5, 5))
	})
	t.Run("newer, or an order under way", func(t *testing.T) {
		f := newFixture(t, 3)
		g := born(1)
		g.ConfVersion = 99
		f.put(g)
		f.ok(meta.ReconcileGroup(ctx, f.s, 1, now))
		if got := f.group(1); got.ConfVersion != 99 {
			t.Errorf("%+v", got)
		}
		g = born(1)
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: 2, Disk: block.DiskID{9}, Replica: 4, Joining: true,
			Created: true})
		f.put(g)
		f.ok(meta.ReconcileGroup(ctx, f.s, 1, now))
		if got := f.group(1); !got.Joining() {
			t.Errorf("%+v", got)
		}
	})
}

// record returns a group's record of a volume.
func record(v meta.VolumeMeta, epoch block.Epoch) meta.VolumeRecord {
	v.Epoch = epoch
	return meta.VolumeRecord{Epoch: epoch, Nonce: 77, Generation: v.Generation, SizeBytes: v.SizeBytes,
		ReadOnly: v.ReadOnly, Settings: v.Settings,
		Layout: v.Layout, Value: meta.EncodeVolume(v)}
}

func TestReconcileVolume(t *testing.T) {
	f := newFixture(t, 3)
	backup := f.mem.Backup()
	v := f.ready("demo")
	rec := record(v, 5)

	f.mem.Restore(backup)
	f.ok(f.reconcile(v.ID, rec))
	f.ok(f.reconcile(v.ID, rec))
	got, err := meta.FindVolume(ctx, f.s, "demo")
	f.ok(err)
	if got.ID != v.ID || got.State != meta.Ready || got.Epoch != 5 || got.Holder != 77 || !got.Forced ||
		len(got.Spans) != len(v.Spans) {
		t.Errorf("rebuilt: %+v", got)
	}
	// Its owner continues; another one waits.
	f.ok(meta.ReattachOwner(ctx, f.s, v.ID, meta.OwnerMeta{Gateway: "a", Nonce: 77, Epoch: 5}, f.lease(meta.OwnerTTL)))

	// By now another volume has the name.
	f.mem.Restore(backup)
	other := f.create("demo")
	f.ok(f.reconcile(v.ID, rec))
	got, err = meta.FindVolume(ctx, f.s, "demo-"+v.ID.String()[:8])
	f.ok(err)
	if found, err := meta.FindVolume(ctx, f.s, "demo"); err != nil || found.ID != other.ID || got.ID != v.ID {
		t.Errorf("%+v and %+v, %v", got, found, err)
	}

	// Older values: first from before the volume got its groups, then from before it grew.
	f.mem.Restore(backup)
	v = f.create("demo")
	creating := f.mem.Backup()
	v = f.lay(v)
	small := f.mem.Backup()
	big := v
	big.SizeBytes, big.Settings, big.Layout = block.SpanBytes+4096, v.Settings+1, v.Layout+1
	big.Spans = append(slices.Clone(v.Spans), []block.GroupID{77})
	for _, old := range []meta.MemBackup{creating, small} {
		f.mem.Restore(old)
		f.ok(f.reconcile(v.ID, record(big, 9)))
		got, err := meta.GetVolume(ctx, f.s, v.ID)
		f.ok(err)
		if got.SizeBytes != big.SizeBytes || got.Settings != big.Settings || got.Layout != big.Layout ||
			len(got.Spans) != 2 || got.State != meta.Ready || got.Epoch != 9 {
			t.Errorf("grown: %+v", got)
		}
	}

	// A deleted volume, and one being deleted.
	dead := meta.VolumeRecord{Epoch: 9, Tombstone: true}
	f.ok(f.reconcile(v.ID, dead))
	if _, err := meta.FindVolume(ctx, f.s, "demo"); block.KindOf(err) != block.NotFound {
		t.Errorf("a deleted volume is found: %v", err)
	}
	f.ok(f.reconcile(v.ID, record(big, 12)))
	if got, err := meta.GetVolume(ctx, f.s, v.ID); err != nil || got.State != meta.Deleting {
		t.Errorf("%+v, %v", got, err)
	}
	f.mem.Restore(backup)
	f.ok(f.reconcile(v.ID, dead))
	if _, err := meta.GetVolume(ctx, f.s, v.ID); block.KindOf(err) != block.NotFound {
		t.Errorf("a deleted volume is back: %v", err)
	}

	// A record that does not describe a volume.
	broken := record(big, 9)
	broken.Value = []byte("{}")
	f.want(f.reconcile(v.ID, broken), block.Invalid, "does not decode")
}

// The store is restored while a snapshot is being removed. The group that corrects it has dropped the
// snapshot, and others have not, so the removal must go on. What the group keeps is a snapshot.
func TestReconcileSnapshots(t *testing.T) {
	f := newFixture(t, 3)
	v := f.ready("demo")
	rec := record(v, 5)
	listed := func(state meta.SnapshotState) (out []block.Generation) {
		all, err := meta.GetSnapshots(ctx, f.s, v.ID)
		f.ok(err)
		for _, s := range all.Snapshots {
			if s.State == state {
				out = append(out, s.Generation)
			}
		}
		return out
	}
	backup := f.mem.Backup()
	rec.Generation, rec.Kept = 5, []block.Generation{0, 1, 2, 4}
	f.ok(f.reconcile(v.ID, rec))
	if ready, removing := listed(meta.SnapshotReady), listed(meta.SnapshotRemoving); !slices.Equal(ready,
		[]block.Generation{1, 2, 4}) || !slices.Equal(removing, []block.Generation{3}) {
		t.Errorf("ready: %v, removing: %v", ready, removing)
	}

	// Snapshots are kept for far longer than removals go on.
	f.mem.Restore(backup)
	rec.Generation, rec.Kept = 5000, []block.Generation{1, 700, 4998}
	f.ok(f.reconcile(v.ID, rec))
	ready, removing := listed(meta.SnapshotReady), listed(meta.SnapshotRemoving)
	if !slices.Equal(ready, rec.Kept) || len(removing) != meta.MaxSnapshots-1-len(ready) ||
		removing[len(removing)-1] != 4999 {
		t.Errorf("ready: %v, removing: %v", ready, removing)
	}
}

func (f *fixture) reconcile(id block.VolumeID, r meta.VolumeRecord) error {
	_, err := meta.ReconcileVolume(ctx, f.s, id, r)
	return err
}

// A volume has grown since the backup of the store, and then got a snapshot. The snapshot comes back whole,
// and only the first group's report counts as a correction.
func TestARecoveredSnapshotHasTheNewSize(t *testing.T) {
	f := newFixture(t, 3)
	v := f.ready("demo")
	v.SizeBytes, v.Settings, v.Generation = 2*v.SizeBytes, v.Settings+1, 2
	rec := record(v, 5)
	rec.Generation, rec.Kept = 2, []block.Generation{1}
	for _, want := range []bool{true, false} {
		if corrected, err := meta.ReconcileVolume(ctx, f.s, v.ID, rec); err != nil || corrected != want {
			t.Errorf("corrected: %v, %v; want %v", corrected, err, want)
		}
	}
	_, s, err := meta.FindSnapshot(ctx, f.s, "demo@recovered-1")
	if f.ok(err); s.SizeBytes != v.SizeBytes {
		t.Errorf("the snapshot has %d bytes, its volume %d", s.SizeBytes, v.SizeBytes)
	}
}
