package meta

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// SourceMeta is the backup that a volume is restored from while it is in use. The backup takes the place of a
// clone's parent (S16).
type SourceMeta struct {
	// Store is the name of a store.
	Store string `json:"store"`
	// Volume is the volume that Backup was made of.
	Volume block.VolumeID `json:"volume"`
	Backup block.VolumeID `json:"backup"`
	// SizeBytes is the size of the backup. Beyond it, unwritten blocks read as zeros.
	SizeBytes int64 `json:"size"`
	// QuotaBytes is the quota that the volume gets once it is whole. Before that, it could stop the restore.
	QuotaBytes int64 `json:"quota,omitempty"`
	// Whole is the first generation that has all data of the backup, or 0. Setting it raises VolumeMeta.Settings.
	Whole block.Generation `json:"whole,omitempty"`
}

// NeededBy reports whether the view of a generation reads from the backup. s may be nil.
func (s *SourceMeta) NeededBy(g block.Generation) bool {
	return s != nil && (s.Whole == 0 || g < s.Whole)
}

// String names the backup in messages.
func (s *SourceMeta) String() string {
	return "backup " + s.Backup.String()[:shortID] + " in store " + s.Store
}

// Restoring reports whether a live restore has yet to copy data into the volume.
func (v *VolumeMeta) Restoring() bool { return v.Source != nil && v.Source.Whole == 0 }

// CheckNotRestoring returns an error of kind Busy during a live restore. what is the change that has to wait.
func (v *VolumeMeta) CheckNotRestoring(what string) error {
	if !v.Restoring() {
		return nil
	}
	return block.Errorf(block.Busy,
		"volume %q is still being restored, and cannot %s until that is done: `firn job ls` shows the time left",
		v.Name, what)
}

// possibleSource reports whether v.Source fits the rest of the record.
func (v *VolumeMeta) possibleSource() bool {
	s := v.Source
	return s == nil || v.Parent == nil && s.Store != "" && s.QuotaBytes >= 0 && s.SizeBytes > 0 &&
		s.SizeBytes <= MaxVolumeBytes && (s.Whole != 0 || s.SizeBytes <= v.SizeBytes)
}

// restoreFrom gives a volume that t is about to create its source, which may be nil.
func (v *VolumeMeta) restoreFrom(ctx context.Context, s Store, from *SourceMeta, t *Txn) error {
	if v.Source = from; from == nil {
		return nil
	}
	if !v.possibleSource() {
		return block.Errorf(block.Invalid, "the size or the quota of volume %q does not fit its backup", v.Name)
	}
	if err := Require(ctx, s, feature.LiveRestore); err != nil {
		return err
	}
	cond, op, err := UseBackupStore(ctx, s, from.Store)
	t.If, t.Then = append(t.If, cond), append(t.Then, op)
	return err
}

// liveRestoresFrom names what reads backups in a store.
func liveRestoresFrom(ctx context.Context, s Store, store string) (users []string, err error) {
	all, err := scanVolumes(ctx, s)
	for _, v := range all {
		switch {
		case v.Source == nil || v.Source.Store != store:
		case v.Restoring():
			users = append(users, "the live restore of "+v.Name)
		default:
			users = append(users, "snapshots from the live restore of "+v.Name)
		}
	}
	return users, err
}

// settlePins passes the pins that are to be removed from a store to unpin. If that is nil, they are an error of kind
// Busy.
func settlePins(ctx context.Context, s Store, store string, unpin func([]Unpin)) error {
	due, err := ListUnpins(ctx, s)
	due = slices.DeleteFunc(due, func(u Unpin) bool { return u.Source.Store != store })
	switch {
	case err != nil || len(due) == 0:
		return err
	case unpin == nil:
		return block.Errorf(block.Busy, "store %q still has the pin of a live restore or a standby", store)
	}
	unpin(due)
	return nil
}

// UnpinsPrefix, followed by a volume's id, holds an Unpin.
const UnpinsPrefix = Root + "unpin/"

// Unpin is the proof that a volume needs its backup no more (O1). It stays until the pin is gone from the store.
type Unpin struct {
	V      int            `json:"v"`
	Volume block.VolumeID `json:"volume"`
	Source SourceMeta     `json:"source"`
}

// unpin returns the operations for the transaction that takes v.Source out of the catalog.
func (v *VolumeMeta) unpin() []Op {
	if v.Source == nil {
		return nil
	}
	return []Op{Put(UnpinsPrefix+v.ID.String(), encode(Unpin{V: Format, Volume: v.ID, Source: *v.Source}), 0)}
}

// lastUnpin is unpin for the transaction that removes v. A standby still has its pin if the store was away when it
// was promoted or moved to the trash.
func (v VolumeMeta) lastUnpin() []Op {
	if v.Source == nil && v.Site != nil && !v.Site.Pinned.IsZero() {
		v.Source = &SourceMeta{Store: v.Site.Store, Volume: v.Site.Pinned}
	}
	return v.unpin()
}

// ReleaseSource replaces a volume's Source by an Unpin, unless the volume or one of its snapshots still needs it.
// Removed snapshots count until their groups have dropped them, since they may have clones.
func ReleaseSource(ctx context.Context, s Store, id block.VolumeID) error {
	return attempt(ctx, "release the backup of a live restore", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		// A restored catalog may learn of Whole before it learns of the generations, and so the snapshots, below it.
		if err != nil || v.Source == nil || v.Source.NeededBy(v.Generation) {
			return true, err
		}
		snapshots, err := s.Get(ctx, SnapshotsKey(id))
		if err != nil {
			return false, err
		}
		all, err := DecodeSnapshots(snapshots)
		needs := func(one Snapshot) bool { return v.Source.NeededBy(one.Generation) }
		if err != nil || slices.ContainsFunc(all.Snapshots, needs) {
			return true, err
		}
		t := Txn{If: []Cond{Unchanged(snapshots)}, Then: v.unpin()}
		v.Source = nil
		return commitVolume(ctx, s, v, kv, t)
	})
}

// ListUnpins returns the pins that are to be removed.
func ListUnpins(ctx context.Context, s Store) ([]Unpin, error) {
	kvs, _, err := s.List(ctx, UnpinsPrefix)
	out := make([]Unpin, len(kvs))
	for i, kv := range kvs {
		if err := decode(kv, &out[i], &out[i].V); err != nil {
			return nil, err
		}
	}
	return out, err
}

// ForgetUnpin removes the Unpin of a volume.
func ForgetUnpin(ctx context.Context, s Store, id block.VolumeID) error {
	_, err := s.Txn(ctx, Txn{Then: []Op{Delete(UnpinsPrefix + id.String())}})
	return err
}
