package meta

import (
	"context"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// AddSnapshotLUN is like AddISCSILUN, but adds a snapshot of a volume. The LUN has the snapshot's UUID in
// place of a volume's, so a gateway that does not know snapshots finds nothing to serve.
func AddSnapshotLUN(ctx context.Context, s Store, target string, volume, id block.VolumeID,
	number int) (out ISCSITarget, lun uint16, err error) {
	return addLUN(ctx, s, target, id, number, func(e *iscsiEdit) (string, error) {
		v, vkv, err := readVolume(ctx, s, volume)
		if err != nil {
			return "", err
		}
		kv, err := s.Get(ctx, SnapshotsKey(volume))
		if err != nil {
			return "", err
		}
		all, err := DecodeSnapshots(kv)
		if err != nil {
			return "", err
		}
		i := slices.IndexFunc(all.Snapshots, func(one Snapshot) bool { return one.ID == id })
		if i < 0 || all.Snapshots[i].State != SnapshotReady || v.State == Deleting || v.Trash != nil {
			return "", errNoSnapshot
		}
		// Rewrite both keys unchanged, to raise their revisions. A concurrent removal of the volume or
		// the snapshot may already have checked for LUNs; its transaction then fails.
		e.t.If = append(e.t.If, Unchanged(vkv), Unchanged(kv))
		e.t.Then = append(e.t.Then, Put(vkv.Key, vkv.Value, 0), Put(kv.Key, kv.Value, 0))
		e.c.Snapshots[id] = true
		return all.Snapshots[i].Geometry(v).Name, nil
	})
}

// CheckNoSnapshotLUN returns an error of kind Busy if one of these snapshots of a volume is a LUN of
// a target.
func CheckNoSnapshotLUN(ctx context.Context, s Store, volume block.VolumeID, all ...Snapshot) error {
	for _, one := range all {
		kv, err := s.Get(ctx, ISCSIUsesKey(one.ID))
		if err != nil {
			return err
		}
		u, err := DecodeISCSIUses(kv)
		if err != nil {
			return err
		}
		if len(u.Targets) == 0 {
			continue
		}
		v, err := GetVolume(ctx, s, volume)
		if err != nil {
			return err
		}
		name := one.Geometry(v).Name
		return block.Errorf(block.Busy,
			"snapshot %s is a LUN of iSCSI target %s: take it out with `firn iscsi lun rm %s %s` first", name,
			strings.Join(u.Targets, ", "), u.Targets[0], name)
	}
	return nil
}
