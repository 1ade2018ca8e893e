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
//
// Those of one volume are in the order of their generations, whatever their dates say (O4). To keep that order
// among the snapshots of other volumes, none counts as younger than a later one of its volume.
func Expendable(all []SnapshotsMeta) (out []ExpendableSnapshot, busy bool) {
	for _, of := range all {
		first := len(out)
		for _, one := range of.Snapshots {
			switch {
			case one.State == SnapshotRemoving:
				busy = true
			case one.State == SnapshotReady && one.Expendable:
				out = append(out, ExpendableSnapshot{of.Volume, one})
			}
		}
		for i := len(out) - 2; i >= first; i-- {
			out[i].Created = min(out[i].Created, out[i+1].Created)
		}
	}
	slices.SortStableFunc(out, func(a, b ExpendableSnapshot) int { return cmp.Compare(a.Created, b.Created) })
	return out, busy
}
