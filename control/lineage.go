package control

import (
	"cmp"
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// backupOrigin returns the backup that a new volume is to be filled from, or nil. That is only the caller's word, so
// it has no snapshot, and the first backup compares all data with it.
func backupOrigin(origin *api.Origin) (*meta.BackupOrigin, error) {
	if origin.GetBackupId() == "" {
		return nil, nil
	}
	of, err := block.ParseUUID(origin.VolumeId)
	id, bad := block.ParseUUID(origin.BackupId)
	if err = cmp.Or(err, bad); err != nil {
		return nil, block.Wrap(block.Invalid, err, "origin of the volume")
	}
	return &meta.BackupOrigin{Volume: of, Backup: block.FormatUUID(id)}, nil
}

// ShowLineage implements api.BackupsServer.
func (a backupAPI) ShowLineage(ctx context.Context, r *api.ShowLineageRequest) (*api.Lineage, error) {
	id, err := block.ParseUUID(r.VolumeId)
	if err != nil {
		return nil, err
	}
	v, err := meta.GetVolume(ctx, a.store, id)
	if err != nil {
		return nil, err
	}
	ancestors, err := meta.Ancestors(ctx, a.store, v)
	if err != nil {
		return nil, err
	}
	out := &api.Lineage{}
	if v.Site != nil {
		out.StaleSequence = v.Site.Stale
	}
	if out.Origin, err = a.filledFrom(ctx, id); err != nil {
		return nil, err
	}
	for _, of := range ancestors {
		out.Ancestors = append(out.Ancestors,
			&api.Forebear{VolumeId: of.ID.String(), SnapshotId: v.Parent.Snapshot.String()})
		origin, err := a.filledFrom(ctx, of.ID)
		if err != nil {
			return nil, err
		}
		if v = of; origin != nil {
			out.Ancestors = append(out.Ancestors, origin)
		}
	}
	err = meta.Require(ctx, a.store, feature.Stores)
	if out.OlderBuilds = errors.Is(err, block.Unsupported); err != nil && !out.OlderBuilds {
		return nil, err
	}
	return out, nil
}

// filledFrom returns the backup that a volume was last filled from, or nil.
func (s *Server) filledFrom(ctx context.Context, v block.VolumeID) (*api.Forebear, error) {
	notes, err := meta.GetBackups(ctx, s.store, v)
	o := notes.Origin
	if err != nil || o == nil {
		return nil, err
	}
	out := &api.Forebear{VolumeId: o.Volume.String(), BackupId: o.Backup}
	if o.Snapshot != (block.VolumeID{}) {
		out.SnapshotId = o.Snapshot.String()
	}
	return out, nil
}

// parentPair is snapshotPair for a request that compares a snapshot of a clone with the clone's parent.
func (s *Server) parentPair(ctx context.Context, r *api.DiffSnapshotsRequest) (v meta.VolumeMeta,
	parent, newer meta.Snapshot, err error) {
	id, err := block.ParseUUID(r.NewerId)
	if err != nil {
		return v, parent, newer, block.Wrap(block.Invalid, err, "id of the newer snapshot")
	}
	if v, newer, err = s.catalog.Snapshot(ctx, id); err != nil {
		return v, parent, newer, err
	}
	if v.Parent == nil || v.Parent.Snapshot.String() != r.OlderId {
		return v, parent, newer, block.Errorf(block.NotFound, "volume %q is no clone of %.80q, or was flattened",
			v.Name, r.OlderId)
	}
	parent = v.Parent.View()
	parent.Generation = 0 // before all of the clone's own
	return v, parent, newer, nil
}
