package control

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// previewAPI implements clusterpb.PreviewsServer. It changes nothing.
type previewAPI struct {
	api.UnimplementedPreviewsServer
	*Server
}

// RemoveSnapshots implements clusterpb.PreviewsServer.
func (a previewAPI) RemoveSnapshots(ctx context.Context,
	r *api.RemoveSnapshotsRequest) (*api.ListSnapshotsResponse, error) {
	doomed, err := a.removable(ctx, r.Names)
	if err != nil {
		return nil, err
	}
	return a.presentAll(ctx, doomed)
}

// SetSchedule implements clusterpb.PreviewsServer.
func (a previewAPI) SetSchedule(ctx context.Context,
	r *api.SetScheduleRequest) (*api.ListSnapshotsResponse, error) {
	schedule, err := meta.ParseSchedule(r.Schedule)
	if err != nil {
		return nil, err
	}
	v, err := meta.FindVolume(ctx, a.store, r.Volume)
	if err != nil {
		return nil, err
	}
	all, err := meta.GetSnapshots(ctx, a.store, v.ID)
	if err != nil {
		return nil, err
	}
	owners, err := meta.ListOwners(ctx, a.store)
	if err != nil {
		return nil, err
	}
	_, owned := owners[v.ID]
	// surplus returns what a schedule removes once it has taken the snapshots that are due.
	surplus := func(schedule meta.Schedule) []meta.Snapshot {
		then := all
		then.Schedule, then.Snapshots = schedule, slices.Clone(all.Snapshots)
		for _, due := range then.Due(v, owned, time.Now()) {
			due.State = meta.SnapshotReady
			then.Snapshots = append(then.Snapshots, due)
		}
		return then.Surplus()
	}
	var doomed []namedSnapshot
	anyway := surplus(all.Schedule)
	for _, old := range surplus(schedule) {
		if !slices.ContainsFunc(anyway, func(s meta.Snapshot) bool { return s.ID == old.ID }) {
			doomed = append(doomed, namedSnapshot{v, old})
		}
	}
	return a.presentAll(ctx, doomed)
}

// presentAll converts snapshots to their API messages, with their clones.
func (a previewAPI) presentAll(ctx context.Context, all []namedSnapshot) (*api.ListSnapshotsResponse, error) {
	volumes, err := meta.ListVolumes(ctx, a.store)
	out := &api.ListSnapshotsResponse{}
	for _, one := range all {
		shown := presentSnapshot(one.volume, one.Snapshot)
		shown.Clones = clonesOf(one.Snapshot, meta.Clones(volumes, one.volume.ID))
		out.Snapshots = append(out.Snapshots, shown)
	}
	return out, err
}

// EmptyTrash implements clusterpb.PreviewsServer.
func (a previewAPI) EmptyTrash(ctx context.Context,
	r *api.EmptyTrashRequest) (*api.ListTrashResponse, error) {
	chosen, err := a.inTrash(ctx, r.Names)
	if err != nil {
		return nil, err
	}
	out := a.trashedAll(chosen)
	for i, v := range chosen {
		own, err := meta.GetSnapshots(ctx, a.store, v.ID)
		if err != nil {
			return nil, err
		}
		out.Volumes[i].Volume.Snapshots = uint32(len(own.Listed()))
	}
	return out, nil
}

// RemoveDisk implements clusterpb.PreviewsServer.
func (a previewAPI) RemoveDisk(ctx context.Context, r *api.RemoveDiskRequest) (*api.DiskLoss, error) {
	id, err := a.findDisk(ctx, r.Disk)
	if err != nil {
		return nil, err
	}
	loss, err := meta.PlanDiskRemoval(ctx, a.store, id)
	if err != nil {
		return nil, err
	}
	out := &api.DiskLoss{Disk: id.String()}
	for _, v := range loss.Lost {
		out.Lost = append(out.Lost, a.present(v, nil, nil))
	}
	for _, v := range loss.AtRisk {
		out.AtRisk = append(out.AtRisk, a.present(v, nil, nil))
	}
	return out, nil
}
