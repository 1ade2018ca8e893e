package meta_test

import (
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A snapshot may become a LUN while it or its volume is being removed. One of the two fails.
func TestSnapshotLUNDuringARemoval(t *testing.T) {
	const target = "iqn.2026-11.io.firn:backup"
	for _, volume := range []bool{false, true} {
		for _, lunFirst := range []bool{false, true} {
			f, v, s := cloneable(t)
			_, err := meta.CreateISCSITarget(ctx, f.s, target)
			f.ok(err)
			add := func(store meta.Store) error {
				_, _, err := meta.AddSnapshotLUN(ctx, store, target, v.ID, s.ID, meta.AnyLUN)
				return err
			}
			remove := func(store meta.Store) error {
				if volume {
					_, err := meta.TrashVolume(ctx, store, "vm1", v.ID)
					return err
				}
				return meta.RemoveSnapshot(ctx, store, v.ID, s.ID)
			}
			if lunFirst {
				f.want(remove(&racingStore{f.s, func() { f.ok(add(f.s)) }}), block.Busy,
					"`firn iscsi lun rm "+target+" vm1@monday` first")
				f.ok(meta.RemoveISCSITarget(ctx, f.s, target))
				f.ok(remove(f.s))
			} else {
				f.want(add(&racingStore{f.s, func() { f.ok(remove(f.s)) }}), block.NotFound, "was removed")
			}
			if kv, err := f.s.Get(ctx, meta.ISCSIUsesKey(s.ID)); err != nil || kv.Exists() {
				t.Errorf("%s is left: %v", kv.Key, err)
			}
		}
	}
}
