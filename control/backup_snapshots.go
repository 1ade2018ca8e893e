package control

import (
	"context"
	"errors"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// The snapshot of a backup holds nothing that a restore needs. Without it, the next backup to its store merely
// has to read and compare all data.

// ofBackup reports whether a snapshot is there only so that the next backup can tell what has changed.
func ofBackup(one meta.Snapshot) bool {
	_, ok := meta.BackupOf(one.Name)
	return ok
}

func readyOfBackup(one meta.Snapshot) bool { return ofBackup(one) && one.State == meta.SnapshotReady }

// backupSnapshots returns all snapshots of a volume, and the notes about its backups. A backup reports before it
// takes its snapshot, so the notes are read last: they then cover each of the snapshots.
func (s *Server) backupSnapshots(ctx context.Context, v block.VolumeID) ([]meta.Snapshot, []meta.Backup, error) {
	all, err := meta.GetSnapshots(ctx, s.store, v)
	if err != nil {
		return nil, nil, err
	}
	notes, err := meta.GetBackups(ctx, s.store, v)
	return all.Snapshots, notes.Stores, err
}

func heldBy(stores []meta.Backup, one meta.Snapshot) bool {
	return slices.ContainsFunc(stores, func(b meta.Backup) bool { return b.Holds(one) })
}

// strays returns the snapshots of backups to stores that are not among the known ones. If nothing but its name
// says that a snapshot was taken for a backup, it is returned only if byName is set (O1).
func strays(all []meta.Snapshot, known, forgotten []meta.Backup, byName bool) (out []meta.Snapshot) {
	for _, one := range all {
		if readyOfBackup(one) && !heldBy(known, one) && (one.Store != "" || heldBy(forgotten, one) || byName) {
			out = append(out, one)
		}
	}
	return out
}

// removeBackupSnapshot removes a snapshot, unless it has clients or is a LUN, or a revert needs it.
func (s *Server) removeBackupSnapshot(ctx context.Context, one meta.Snapshot) error {
	_, err := snapshotAPI{Server: s}.RemoveSnapshots(ctx,
		&api.RemoveSnapshotsRequest{Names: []string{one.ID.String()}})
	if errors.Is(err, block.NotFound) {
		return nil
	}
	return err
}

// nameStores fills in the stores of the snapshots that older builds have taken for their last backups.
func (s *Server) nameStores(ctx context.Context, of *meta.SnapshotsMeta) error {
	unnamed := func(one meta.Snapshot) bool { return ofBackup(one) && one.Store == "" }
	if !slices.ContainsFunc(of.Snapshots, unnamed) {
		return nil
	}
	notes, err := meta.GetBackups(ctx, s.store, of.Volume)
	for i, one := range of.Snapshots {
		if k := slices.IndexFunc(notes.Stores, func(b meta.Backup) bool { return b.Holds(one) }); k >= 0 {
			of.Snapshots[i].Store = notes.Stores[k].Store
		}
	}
	return err
}

// dispensable returns the snapshots of backups in the order in which they make room for another one: those that
// are not of the last backup in a known store come first, and older ones before newer ones.
func dispensable(all []meta.Snapshot, known []meta.Backup) []meta.Snapshot {
	var others, last []meta.Snapshot
	for _, one := range all {
		unnamed := one
		unnamed.Store = ""
		switch {
		case !readyOfBackup(one):
		case heldBy(known, unnamed):
			last = append(last, one)
		default:
			others = append(others, one)
		}
	}
	return append(others, last...)
}

// prepareForBackup records the store in a snapshot that is about to be taken for a backup. If the volume is at its
// limit of snapshots, it removes that of another backup, and fails with kind Busy until the entry is free.
func (s *Server) prepareForBackup(ctx context.Context, one *namedSnapshot, store string) error {
	if store == "" {
		return nil
	}
	one.Store = meta.BackupText(textfmt.Printable(store))
	all, known, err := s.backupSnapshots(ctx, one.volume.ID)
	if err != nil || len(all) < meta.MaxSnapshots {
		return err
	}
	busy := block.Errorf(block.Busy,
		"volume %q has %d snapshots, which is the limit, until one that is being removed is gone: try again",
		one.volume.Name, len(all))
	if slices.ContainsFunc(all, func(other meta.Snapshot) bool { return other.State == meta.SnapshotRemoving }) {
		return busy
	}
	for _, other := range dispensable(all, known) {
		// A snapshot with clones would keep its entry.
		if meta.CheckNoClones(ctx, s.store, one.volume.ID, other) == nil &&
			s.removeBackupSnapshot(ctx, other) == nil {
			return busy
		}
	}
	return nil // taking the snapshot names the limit
}
