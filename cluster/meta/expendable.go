package meta

import (
	"cmp"
	"slices"

	"firn.io/firn/internal/block"
)

// ExpendableSnapshot is a snapshot that may be removed if disks fill up.
type ExpendableSnapshot struct {
	Volume block.VolumeID
	Snapshot
}

// Expendable returns the snapshots that may be removed if disks fill up, oldest first. busy is true if
// any snapshot is being removed, which may soon free space.
func Expendable(all []SnapshotsMeta) (out []ExpendableSnapshot, busy bool) {
	for _, of := range all {
		for _, one := range of.Snapshots {
			switch {
			case one.State == SnapshotRemoving:
				busy = true
			case one.State == SnapshotReady && one.Expendable:
				out = append(out, ExpendableSnapshot{of.Volume, one})
			}
		}
	}
	slices.SortStableFunc(out, func(a, b ExpendableSnapshot) int { return cmp.Compare(a.Created, b.Created) })
	return out, busy
}
