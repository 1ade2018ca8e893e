package meta_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// cloneable returns a volume with a snapshot, and a fixture whose nodes know clones.
func cloneable(t *testing.T) (*fixture, meta.VolumeMeta, meta.Snapshot) {
	f := newFixture(t, 0)
	for n := range block.NodeID(3) {
		r := f.registration(n+1, uint64(n+1))
		r.Node.Level = feature.Snapshots.GroupLevel()
		_, err := meta.RegisterNode(ctx, f.s, r, f.lease(time.Hour))
		f.ok(err)
	}
	v := f.ready("vm1")
	_, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 7), f.lease(time.Hour))
	f.ok(err)
	_, s, err := f.begin(v.ID, 7, 1, meta.Snapshot{ID: f.id(), Name: "monday"})
	f.ok(err)
	f.ok(meta.FinishSnapshot(ctx, f.s, v.ID, s.ID))
	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 7))
	return f, v, s
}

func (f *fixture) clone(of, name string, size int64) (meta.VolumeMeta, error) {
	return meta.CreateVolume(ctx, f.s, meta.NewVolume{ID: f.id(), Name: name, CloneOf: of, SizeBytes: size})
}

func TestClones(t *testing.T) {
	f, v, s := cloneable(t)
	_, err := f.clone("vm1@tuesday", "test", 0)
	f.want(err, block.NotFound, "no snapshot")
	_, err = f.clone("vm1@monday", "vm1", 0)
	f.want(err, block.Exists, "vm1")
	_, err = f.clone("vm1@monday", "test", v.SizeBytes/2)
	f.want(err, block.Invalid, "a clone cannot be smaller")
	c, err := f.clone("vm1@monday", "test", 0)
	f.ok(err)
	of := meta.ParentMeta{Volume: v.ID, Generation: s.Generation, Snapshot: s.ID, SizeBytes: v.SizeBytes}
	if c.Parent == nil || *c.Parent != of || c.SizeBytes != v.SizeBytes || c.BlockSize != v.BlockSize ||
		c.Replicas != v.Replicas {
		t.Fatalf("%+v", c)
	}
	larger, err := f.clone("vm1@monday", "larger", 2*v.SizeBytes)
	f.ok(err)
	if larger.SizeBytes != 2*v.SizeBytes || larger.Parent.SizeBytes != v.SizeBytes {
		t.Fatalf("%+v", larger)
	}

	for _, remove := range []func() (meta.VolumeMeta, error){
		func() (meta.VolumeMeta, error) { return meta.TrashVolume(ctx, f.s, "vm1", v.ID) },
		func() (meta.VolumeMeta, error) { return meta.DeleteVolume(ctx, f.s, "vm1") },
	} {
		_, err = remove()
		f.want(err, block.Busy, "vm1 has clones, which would lose data: first remove or flatten larger, test")
	}
	for _, c := range []meta.VolumeMeta{larger, c} {
		_, err = meta.TrashVolume(ctx, f.s, c.Name, c.ID)
		f.ok(err)
	}
	_, err = meta.DeleteVolume(ctx, f.s, "vm1")
	f.want(err, block.Busy, "(in the trash)")
	_, err = meta.TrashVolume(ctx, f.s, "vm1", v.ID)
	f.ok(err)
}

// wantState checks the state of the entry of a snapshot.
func (f *fixture) wantState(v meta.VolumeMeta, s meta.Snapshot, want meta.SnapshotState) {
	f.Helper()
	all, err := meta.GetSnapshots(ctx, f.s, v.ID)
	f.ok(err)
	if !slices.ContainsFunc(all.Snapshots, func(o meta.Snapshot) bool { return o.ID == s.ID && o.State == want }) {
		f.Fatalf("%s is not %s: %+v", s.Name, want, all.Snapshots)
	}
}

// A removed snapshot frees its name at once. Its data stays until the last clone is gone, also from the
// trash.
func TestARemovedSnapshotStaysForItsClones(t *testing.T) {
	f, v, s := cloneable(t)
	c, err := f.clone("vm1@monday", "test", 0)
	f.ok(err)
	f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, s.ID))
	f.wantState(v, s, meta.SnapshotRetained)
	all, err := meta.GetSnapshots(ctx, f.s, v.ID)
	f.ok(err)
	if len(all.Listed()) > 0 {
		t.Errorf("still listed: %+v", all.Listed())
	}
	for _, name := range []string{"monday", all.Snapshots[0].Name} {
		_, err = f.clone("vm1@"+name, "late", 0)
		f.want(err, block.NotFound, "no snapshot")
	}
	_, err = meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 8), f.lease(time.Hour))
	f.ok(err)
	_, _, err = f.begin(v.ID, 8, 2, meta.Snapshot{ID: f.id(), Name: "monday"})
	f.ok(err)
	f.want(meta.CheckFlat(ctx, f.s, v.ID, 2), block.Busy, "has snapshots")

	guard, _, err := meta.Campaign(ctx, f.s, 1, 1, f.lease(time.Hour))
	f.ok(err)
	c, err = meta.TrashVolume(ctx, f.s, "test", c.ID)
	f.ok(err)
	f.ok(meta.ReleaseSnapshot(ctx, f.s, guard, v.ID, s.ID))
	f.wantState(v, s, meta.SnapshotRetained)
	_, err = meta.DeleteVolume(ctx, f.s, c.Name)
	f.ok(err)
	f.ok(meta.ReleaseSnapshot(ctx, f.s, guard, v.ID, s.ID))
	f.wantState(v, s, meta.SnapshotRemoving)
}

func TestTieOutlastsAllSnapshots(t *testing.T) {
	f, v, s := cloneable(t)
	f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, s.ID))
	f.want(meta.CheckFlat(ctx, f.s, v.ID, 2), block.Unavailable, "removed snapshots")
	guard, _, err := meta.Campaign(ctx, f.s, 1, 1, f.lease(time.Hour))
	f.ok(err)
	f.ok(meta.ForgetSnapshot(ctx, f.s, guard, v.ID, s.ID))
	f.ok(meta.CheckFlat(ctx, f.s, v.ID, 2))
	f.want(meta.CheckFlat(ctx, f.s, v.ID, 3), block.Unavailable, "restore of etcd")
}

// A clone may be made while its snapshot or its volume is being removed. Its data stays.
func TestCloneDuringARemoval(t *testing.T) {
	for _, volume := range []bool{false, true} {
		f, v, s := cloneable(t)
		racing := &racingStore{Store: f.s}
		racing.before = func() {
			_, err := f.clone("vm1@monday", "test", 0)
			f.ok(err)
		}
		if volume {
			_, err := meta.DeleteVolume(ctx, racing, "vm1")
			f.want(err, block.Busy, "first remove or flatten test")
		} else {
			f.ok(meta.RemoveSnapshot(ctx, racing, v.ID, s.ID))
			f.wantState(v, s, meta.SnapshotRetained)
			f.want(meta.CheckFlat(ctx, f.s, v.ID, 2), block.Busy, "first remove or flatten test")
		}
	}

	f, v, s := cloneable(t)
	racing := &racingStore{Store: f.s, before: func() { f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, s.ID)) }}
	_, err := meta.CreateVolume(ctx, racing, meta.NewVolume{ID: f.id(), Name: "test", CloneOf: "vm1@monday"})
	f.want(err, block.NotFound, "`firn snapshot ls vm1`")
}

// racingStore calls before once, before the first transaction.
type racingStore struct {
	meta.Store
	before func()
}

func (r *racingStore) Txn(with context.Context, t meta.Txn) (meta.TxnResult, error) {
	if f := r.before; f != nil {
		r.before = nil
		f()
	}
	return r.Store.Txn(with, t)
}

func TestCloneNeedsNewerBuilds(t *testing.T) {
	f, _, _ := cloneable(t)
	kv := meta.KV{Key: meta.GatewaysPrefix + "gw2", Value: []byte(`{"v":1,"id":"gw2","level":2}`)}
	_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(kv.Key, kv.Value, 0)}})
	f.ok(err)
	_, err = f.clone("vm1@monday", "test", 0)
	f.want(err, block.Unsupported, `first upgrade gateway "gw2"`)
}

// The store is backed up while a snapshot is being taken, and restored after somebody has cloned it. No
// later step may remove it.
func TestARestoredStoreKeepsSnapshots(t *testing.T) {
	f, v, _ := cloneable(t)
	_, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 8), f.lease(time.Hour))
	f.ok(err)
	now, s, err := f.begin(v.ID, 8, 2, meta.Snapshot{ID: f.id(), Name: "tuesday"})
	f.ok(err)
	backup := f.mem.Backup()
	f.ok(meta.FinishSnapshot(ctx, f.s, v.ID, s.ID))
	_, err = f.clone("vm1@tuesday", "test", 0)
	f.ok(err)

	f.mem.Restore(backup)
	_, _, err = f.begin(v.ID, 8, now.Generation, meta.Snapshot{ID: f.id(), Name: "wednesday"})
	f.ok(err)
	_, kept, err := meta.FindSnapshot(ctx, f.s, "vm1@tuesday")
	f.ok(err)
	if kept.ID != s.ID || kept.Taker != 0 {
		t.Errorf("%+v", kept)
	}
}

// A restored store lacks a clone. Its snapshot is removed before the clone's groups have a leader again,
// or just as they bring the clone back.
func TestACloneThatComesBackKeepsItsParent(t *testing.T) {
	f, v, s := cloneable(t)
	backup := f.mem.Backup()
	c, err := f.clone("vm1@monday", "test", 0)
	f.ok(err)
	rec := record(f.lay(c), 5)

	f.mem.Restore(backup)
	f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, s.ID))
	f.ok(f.reconcile(c.ID, rec))
	f.wantState(v, s, meta.SnapshotRetained)

	f.mem.Restore(backup)
	racing := &racingStore{Store: f.s, before: func() { f.ok(f.reconcile(c.ID, rec)) }}
	f.ok(meta.RemoveSnapshot(ctx, racing, v.ID, s.ID))
	f.wantState(v, s, meta.SnapshotRetained)
}

// A restored store lacks a clone, and its snapshot too. The snapshot's volume is deleted before the clone
// comes back, or just then. It waits in the trash, and holds up nothing else there.
func TestACloneThatComesBackKeepsItsParentsVolume(t *testing.T) {
	f, v, _ := cloneable(t)
	backup := f.mem.Backup()
	c, err := f.clone("vm1@monday", "test", 0)
	f.ok(err)
	rec := record(f.lay(c), 5)
	restore := func() {
		f.mem.Restore(backup)
		_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Delete(meta.SnapshotsKey(v.ID))}})
		f.ok(err)
	}

	restore()
	racing := &racingStore{Store: f.s, before: func() { f.ok(f.reconcile(c.ID, rec)) }}
	_, err = meta.DeleteVolume(ctx, racing, "vm1")
	f.want(err, block.Busy, "test")

	restore()
	_, err = meta.DeleteVolume(ctx, f.s, "vm1")
	f.ok(err)
	f.ok(f.reconcile(c.ID, rec))
	back, err := meta.FindTrash(ctx, f.s, "vm1")
	f.ok(err)
	if back.ID != v.ID || back.State != meta.Ready || back.Settings != v.Settings {
		t.Fatalf("%+v", back)
	}
	other, err := meta.TrashVolume(ctx, f.s, "other", f.ready("other").ID)
	f.ok(err)
	f.want(f.emptyTrash(back, other), block.Busy, "deleted 1 of 2")
	_, err = meta.FindTrash(ctx, f.s, "other")
	f.want(err, block.NotFound, "other")

	_, err = meta.ForceOwner(ctx, f.s, c.ID, 0)
	f.ok(err)
	c, err = meta.TrashVolume(ctx, f.s, "test", c.ID)
	f.ok(err)
	f.ok(f.emptyTrash(back, c))
	if left, err := meta.ListTrash(ctx, f.s); err != nil || len(left) > 0 {
		t.Fatal(left, err)
	}
}
