package meta_test

import (
	"bytes"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A restored store learns of a revert from a group. Then only the revert gets the volume, older builds
// refuse it, and devices that had it before stay out.
func TestAHalfRevertedVolumeIsRefused(t *testing.T) {
	f, v, s := cloneable(t)
	v, err := meta.GetVolume(ctx, f.s, v.ID)
	f.ok(err)
	marked := v
	marked.Settings++
	marked.Revert = &meta.RevertMeta{To: s.Generation, ToName: s.Name, Kept: 2, KeptName: "before"}
	f.ok(f.reconcile(v.ID, record(marked, v.Epoch)))

	_, err = meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 8), f.lease(time.Hour))
	f.want(err, block.Busy, "finish it with `firn volume revert vm1@monday`")
	o := owner("g1", 9)
	o.Reverts = true
	got, err := meta.AcquireOwner(ctx, f.s, v.ID, o, f.lease(time.Hour))
	f.ok(err)
	f.want(got.Volume.CheckNoRevertNeeds(s), block.Busy, "an unfinished revert needs vm1@monday")
	if value := meta.EncodeVolume(got.Volume); !bytes.HasPrefix(value, []byte(`{"v":4,`)) ||
		got.Volume.Admission.Since != v.Epoch {
		t.Errorf("%s", value)
	}
	f.ok(meta.ReleaseOwner(ctx, f.s, v.ID, 9))

	v.Settings += 2
	f.ok(f.reconcile(v.ID, record(v, got.Volume.Epoch)))
	got, err = meta.AcquireOwner(ctx, f.s, v.ID, owner("g1", 10), f.lease(time.Hour))
	f.ok(err)
	if value := meta.EncodeVolume(got.Volume); !bytes.HasPrefix(value, []byte(`{"v":1,`)) {
		t.Errorf("after the revert: %s", value)
	}
}

// A revert marks the volume after the removal of its snapshot has read the volume.
func TestRevertDuringARemoval(t *testing.T) {
	f, v, s := cloneable(t)
	racing := &racingStore{Store: f.s, before: func() {
		_, err := meta.UpdateVolume(ctx, f.s, v.ID, 0, func(v *meta.VolumeMeta) error {
			v.Revert = &meta.RevertMeta{To: s.Generation, ToName: s.Name, Kept: 2, KeptName: "before"}
			return nil
		})
		f.ok(err)
	}}
	f.want(meta.RemoveSnapshot(ctx, racing, v.ID, s.ID), block.Busy, "an unfinished revert needs vm1@monday")
	f.wantState(v, s, meta.SnapshotReady)

	_, err := meta.DeleteVolume(ctx, f.s, "vm1")
	f.ok(err)
	f.ok(meta.RemoveSnapshot(ctx, f.s, v.ID, s.ID))
}
