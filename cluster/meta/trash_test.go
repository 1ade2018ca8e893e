package meta_test

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func TestTrash(t *testing.T) {
	f := newFixture(t, 1)
	name := strings.Repeat("x", meta.MaxVolumeName-1) + "y"
	first := f.ready(name)
	v, err := meta.TrashVolume(ctx, f.s, name, first.ID)
	f.ok(err)
	f.ok(meta.CheckVolumeName(v.Name))
	if v.State != meta.Ready || v.Epoch != first.Epoch || v.Trash.Name != name || v.Trash.Hours != meta.TrashHours {
		t.Fatalf("%+v", v)
	}
	_, err = meta.FindVolume(ctx, f.s, name)
	f.want(err, block.NotFound, "there is no volume")
	_, err = meta.FindVolume(ctx, f.s, v.Name)
	f.want(err, block.NotFound, "firn trash restore")

	// The name is free, and a second volume of that name can be removed, too.
	second := f.ready(name)
	_, err = meta.RestoreVolume(ctx, f.s, name, "")
	f.want(err, block.Exists, "another name")
	_, err = meta.TrashVolume(ctx, f.s, name, second.ID)
	f.ok(err)
	_, err = meta.RestoreVolume(ctx, f.s, name, "")
	f.want(err, block.Invalid, v.Name)
	back, err := meta.RestoreVolume(ctx, f.s, v.Name, "back")
	f.ok(err)
	if back.ID != first.ID || back.Name != "back" || back.Trash != nil {
		t.Fatalf("%+v", back)
	}
	found, err := meta.FindVolume(ctx, f.s, "back")
	f.ok(err)
	if found.ID != first.ID {
		t.Fatalf("%+v", found)
	}
	if back, err = meta.RestoreVolume(ctx, f.s, name, ""); err != nil || back.ID != second.ID || back.Name != name {
		t.Fatalf("%+v %v", back, err)
	}
}

// TestTrashInUse: a volume in use does not get into the trash, and a volume in the trash that an
// older gateway has attached is not deleted.
func TestTrashInUse(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("demo")
	_, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 1), f.lease(time.Hour))
	f.ok(err)
	_, err = meta.TrashVolume(ctx, f.s, "demo", v.ID)
	f.want(err, block.Busy, "g1")
	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 1))
	_, err = meta.TrashVolume(ctx, f.s, "demo", v.ID)
	f.ok(err)

	guard, won, err := meta.Campaign(ctx, f.s, 1, 7, f.lease(time.Hour))
	if err != nil || !won {
		t.Fatal(won, err)
	}
	f.aged(meta.AgeTrash(ctx, f.s, guard, v.ID, meta.TrashHours-1))
	_, err = meta.AcquireOwner(ctx, f.s, v.ID, owner("old", 2), f.lease(time.Hour))
	f.ok(err)
	state := func(want meta.VolumeState, hours int) {
		t.Helper()
		now, err := meta.GetVolume(ctx, f.s, v.ID)
		f.ok(err)
		if now.State != want || now.Trash.Hours != hours {
			t.Fatalf("%+v, %d hours left", now, now.Trash.Hours)
		}
	}
	f.aged(meta.AgeTrash(ctx, f.s, guard, v.ID, 1))
	state(meta.Ready, 1)
	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 2))
	if deleted := f.aged(meta.AgeTrash(ctx, f.s, guard, v.ID, 1)); deleted != "demo" {
		t.Errorf("it reports %q as deleted", deleted)
	}
	state(meta.Deleting, 1)
}

// TestTrashOfABackup restores etcd from a backup of the hour that a volume spent in the trash. It was
// taken out and used since, so it must not be deleted.
func TestTrashOfABackup(t *testing.T) {
	for _, reattached := range []bool{false, true} {
		f := newFixture(t, 1)
		v := f.ready("demo")
		_, err := meta.TrashVolume(ctx, f.s, "demo", v.ID)
		f.ok(err)
		backup := f.mem.Backup()
		_, err = meta.RestoreVolume(ctx, f.s, "demo", "")
		f.ok(err)
		got, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 77), f.lease(time.Hour))
		f.ok(err)

		f.mem.Restore(backup)
		if reattached { // the gateway is faster than the groups
			f.ok(meta.ReattachOwner(ctx, f.s, v.ID, got.Owner, f.lease(time.Hour)))
		}
		f.ok(f.reconcile(v.ID, record(got.Volume, got.Owner.Epoch)))
		f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 77))
		now, err := meta.FindVolume(ctx, f.s, "demo")
		f.ok(err)
		if now.ID != v.ID || now.Trash != nil || now.Epoch != got.Owner.Epoch {
			t.Errorf("reattached %v: %+v", reattached, now)
		}
	}
}

// A restored store has the parent of a clone in the trash again. The other volumes there can still be
// deleted.
func TestTrashKeepsTheParentOfAReturnedClone(t *testing.T) {
	f, parent, _ := cloneable(t)
	other := f.ready("younger")
	for _, v := range []meta.VolumeMeta{parent, other} {
		_, err := meta.TrashVolume(ctx, f.s, v.Name, v.ID)
		f.ok(err)
	}
	backup := f.mem.Backup()
	_, err := meta.RestoreVolume(ctx, f.s, "vm1", "")
	f.ok(err)
	c, err := f.clone("vm1@monday", "test", 0)
	f.ok(err)
	rec := record(f.lay(c), 5)
	f.mem.Restore(backup)
	f.ok(f.reconcile(c.ID, rec))

	all, err := meta.ListTrash(ctx, f.s)
	f.ok(err)
	if len(all) != 2 || all[0].ID != parent.ID {
		t.Fatalf("%+v", all)
	}
	f.want(f.emptyTrash(all...), block.Busy, "deleted 1 of 2")
	all, err = meta.ListTrash(ctx, f.s)
	f.ok(err)
	if len(all) != 1 || all[0].ID != parent.ID {
		t.Errorf("%+v", all)
	}
}

func (f *fixture) emptyTrash(chosen ...meta.VolumeMeta) error {
	return meta.EmptyTrash(chosen, func(v meta.VolumeMeta) error {
		_, err := meta.DeleteVolumeAs(ctx, f.s, v.Name, v.ID)
		return err
	})
}

// The coordinator cannot know whether a snapshot has clients, so it leaves the volume to a gateway.
func TestVolumeWithSnapshotsDoesNotExpireByItself(t *testing.T) {
	f, v, _ := cloneable(t)
	_, err := meta.TrashVolume(ctx, f.s, v.Name, v.ID)
	f.ok(err)
	guard, won, err := meta.Campaign(ctx, f.s, 1, 7, f.lease(time.Hour))
	if err != nil || !won {
		t.Fatal(won, err)
	}
	for range 2 {
		f.aged(meta.AgeTrash(ctx, f.s, guard, v.ID, meta.TrashHours))
	}
	all, err := meta.ListTrash(ctx, f.s)
	f.ok(err)
	if len(all) != 1 || all[0].Trash.Hours != 0 {
		t.Fatalf("%+v", all)
	}
}

// TestTrashOfOneHourGoesInOrder checks that volumes with the same time left are deleted in the order of removal.
func TestTrashOfOneHourGoesInOrder(t *testing.T) {
	f, _, _ := cloneable(t)
	order := []meta.VolumeMeta{f.ready("scratch"), f.ready("db"), f.ready("web")}
	for _, v := range order {
		_, err := meta.TrashVolume(ctx, f.s, v.Name, v.ID)
		f.ok(err)
	}
	all, err := meta.OldestTrash(ctx, f.s)
	f.ok(err)
	for i, v := range order {
		if all[i].ID != v.ID {
			t.Fatalf("%s comes before %s", all[i].Trash.Name, v.Name)
		}
	}
}

// A disk that only has the parent, which is in the trash, costs the clone its data too.
func TestRemoveDiskNamesClones(t *testing.T) {
	f, parent, _ := cloneable(t)
	f.put(born(1))
	_, err := f.clone("vm1@monday", "web", 0)
	f.ok(err)
	_, err = meta.TrashParent(ctx, f.s, parent.Name, parent.ID)
	f.ok(err)
	for n := range block.NodeID(3) {
		_, err := f.s.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Delete(meta.LiveKey(n + 1))}})
		f.ok(err)
	}
	f.ok(meta.SetDiskFailed(ctx, f.s, 2, block.DiskID{2}))
	f.want(meta.RemoveDisk(ctx, f.s, block.DiskID{3}, false), block.Busy, ", web.")
}

func (f *fixture) aged(deleted string, err error) string {
	f.Helper()
	f.ok(err)
	return deleted
}

// As in TestTrashOfABackup, but the volume expires before a group or its gateway has corrected the catalog.
func TestTrashOfABackupExpires(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("demo")
	_, err := meta.TrashVolume(ctx, f.s, "demo", v.ID)
	f.ok(err)
	backup := f.mem.Backup()
	_, err = meta.RestoreVolume(ctx, f.s, "demo", "")
	f.ok(err)
	got, err := meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 77), f.lease(time.Hour))
	f.ok(err)
	f.mem.Restore(backup)
	guard, _, err := meta.Campaign(ctx, f.s, 1, 7, f.lease(time.Hour))
	f.ok(err)
	f.aged(meta.AgeTrash(ctx, f.s, guard, v.ID, meta.TrashHours))

	early := meta.ReattachOwner(ctx, f.s, v.ID, got.Owner, f.lease(time.Hour))
	rec := record(got.Volume, got.Owner.Epoch)
	f.ok(f.reconcile(v.ID, rec))
	_, err = meta.FindVolume(ctx, f.s, "demo")
	f.ok(err)
	f.want(early, block.Unavailable, "left the trash")
	f.ok(meta.ReattachOwner(ctx, f.s, v.ID, got.Owner, f.lease(time.Hour)))

	// A deletion that knows of the attachment holds, also if a rescue raises the group's epoch.
	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 77))
	_, err = meta.TrashVolume(ctx, f.s, "demo", v.ID)
	f.ok(err)
	f.aged(meta.AgeTrash(ctx, f.s, guard, v.ID, meta.TrashHours))
	f.want(meta.ReattachOwner(ctx, f.s, v.ID, got.Owner, f.lease(time.Hour)), block.Fenced, "deleted")
	for _, rec.Epoch = range []block.Epoch{rec.Epoch, block.Era(1).FirstEpoch()} {
		if corrected, err := meta.ReconcileVolume(ctx, f.s, v.ID, rec); corrected || err != nil {
			t.Errorf("epoch %d: corrected %v, %v", rec.Epoch, corrected, err)
		}
	}
}
