package meta

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/internal/block"
)

// RevertMeta is an unfinished revert (S13). The volume holds a mix of old and new content, so it may be
// attached only to continue the revert. Snapshots are identified by generation, since a restored store
// may give them other names and ids.
type RevertMeta struct {
	// To is the snapshot that the volume goes back to.
	To     block.Generation `json:"to"`
	ToName string           `json:"to_name"`
	// Kept is the snapshot that preserves the volume's content from before the revert.
	Kept     block.Generation `json:"kept"`
	KeptName string           `json:"kept_name"`
	// DoneBytes is the offset below which the volume is certain to equal the snapshot To.
	DoneBytes int64 `json:"done,omitempty"`
	// TrimmedBytes is the offset below which the volume is certain to have no data where To has none.
	TrimmedBytes int64 `json:"trimmed,omitempty"`
}

// ErrReverting is wrapped by the error that CheckNotReverting returns.
var ErrReverting = errors.New("it cannot be used until then")

// CheckNotReverting returns an error of kind Busy if a revert of the volume is unfinished.
func (v *VolumeMeta) CheckNotReverting() error {
	if v.Revert == nil {
		return nil
	}
	return block.Wrap(block.Busy, ErrReverting,
		"volume %q is being reverted; if that was interrupted, finish it with `firn volume revert %s@%s`, or undo it with `firn volume revert %s@%s`; `firn health` has other ways out",
		v.Name, v.Name, v.Revert.ToName, v.Name, v.Revert.KeptName)
}

// ErrNotReverting returns the error for a request to abandon a revert when none is in progress.
func ErrNotReverting(name string) error {
	return block.Errorf(block.Invalid, "volume %q is not being reverted, so there is nothing to abandon", name)
}

// CheckNoRevertNeeds returns an error of kind Busy if the snapshot is needed to finish or undo a revert
// of the volume, or to undo a backup that a standby has applied in part.
func (v *VolumeMeta) CheckNoRevertNeeds(one Snapshot) error {
	if v.IsStandby() && v.Site.Generation == one.Generation {
		return block.Errorf(block.Busy,
			"%s@%s holds the backup that this standby has applied: it goes by itself after the next one",
			v.Name, one.Name)
	}
	if r := v.Revert; r != nil && (r.To == one.Generation || r.Kept == one.Generation) {
		return block.Errorf(block.Busy, "an unfinished revert needs %s@%s: first finish it with `firn volume revert %s@%s`",
			v.Name, one.Name, v.Name, r.ToName)
	}
	return nil
}

// keepForRevert returns an error of kind Busy if a revert needs the snapshot. Otherwise it makes t fail if a revert
// marks the volume first. A volume that is deleted needs no snapshots.
func keepForRevert(ctx context.Context, s Store, volume block.VolumeID, one Snapshot, t *Txn) error {
	v, kv, err := readVolume(ctx, s, volume)
	if errors.Is(err, block.NotFound) || err == nil && v.State == Deleting {
		return nil
	}
	if err != nil {
		return err
	}
	t.If = append(t.If, Unchanged(kv))
	return v.CheckNoRevertNeeds(one)
}

// CheckReadyForRevert returns an error of kind NotFound unless v has a ready snapshot of each of these generations.
func CheckReadyForRevert(ctx context.Context, s Store, v VolumeMeta, needed []block.Generation) error {
	all, err := GetSnapshots(ctx, s, v.ID)
	if err != nil {
		return err
	}
	for _, g := range needed {
		ready := func(one Snapshot) bool { return one.Generation == g && one.State == SnapshotReady }
		if !slices.ContainsFunc(all.Snapshots, ready) {
			return block.Errorf(block.NotFound,
				"a snapshot that the revert of volume %q needs was just removed: see `firn snapshot ls %s`",
				v.Name, v.Name)
		}
	}
	return nil
}
