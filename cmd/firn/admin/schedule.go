package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// tendEvery is how often a gateway looks for scheduled snapshots that are due.
const tendEvery = 15 * time.Second

// SetSchedule implements clusterpb.SnapshotsServer.
func (a snapshotAPI) SetSchedule(ctx context.Context,
	r *clusterpb.SetScheduleRequest) (*clusterpb.SetScheduleResponse, error) {
	schedule, err := meta.ParseSchedule(r.Schedule)
	if err != nil {
		return nil, err
	}
	if _, err = meta.SetSchedule(ctx, a.store, r.Volume, schedule); err == nil {
		err = a.keepSchedule(ctx, time.Now()) // the first snapshots are due at once
	}
	return &clusterpb.SetScheduleResponse{}, err
}

// tend takes and removes scheduled snapshots until ctx ends.
func (s *Server) tend(ctx context.Context) {
	tick := time.NewTicker(tendEvery)
	defer tick.Stop()
	for {
		select {
		case now := <-tick.C:
			if err := (snapshotAPI{Server: s}).keepSchedule(ctx, now); err != nil && ctx.Err() == nil {
				s.log.Warn("cannot look for scheduled snapshots; trying again", "err", err)
			}
		case <-ctx.Done():
			return
		}
	}
}

// keepSchedule takes the snapshots that are due for the volumes attached to this gateway. The running gateway whose
// id sorts first also takes the snapshots of unattached volumes.
func (a snapshotAPI) keepSchedule(ctx context.Context, now time.Time) error {
	return a.scheduled(ctx, func(v meta.VolumeMeta, s meta.SnapshotsMeta, owner string) error {
		if owner == "" {
			if first, err := a.first(ctx); err != nil || !first {
				return err
			}
		} else if owner != a.id {
			return nil
		}
		for _, due := range s.Due(v, owner != "", now) {
			due.ID = block.NewUUID()
			// If the name exists, a user has already taken that snapshot, and it counts as the scheduled one.
			if _, err := a.takeSnapshot(ctx, named{v, due}); err != nil && !errors.Is(err, block.Exists) {
				a.log.Warn("cannot take a scheduled snapshot; trying again", "volume", v.Name, "err", err)
				return nil
			}
		}
		s, err := meta.GetSnapshots(ctx, a.store, v.ID)
		if err != nil {
			return err
		}
		for _, old := range s.Surplus() {
			if errors.Is(meta.CheckNoSnapshotLUN(ctx, a.store, v.ID, old), block.Busy) {
				continue // the snapshot is removed once no target has it as a LUN
			}
			if errors.Is(meta.CheckNoClones(ctx, a.store, v.ID, old), block.Busy) {
				continue // the snapshot is removed once it has no clones
			}
			name := v.Name + "@" + old.Name
			_, err := a.RemoveSnapshots(ctx, &clusterpb.RemoveSnapshotsRequest{Names: []string{name}})
			if err != nil && !errors.Is(err, block.NotFound) {
				a.log.Warn("cannot remove an old scheduled snapshot; trying again", "volume", name, "err", err)
			}
		}
		return nil
	})
}

// first reports whether this gateway's id sorts first among those of the running gateways. That gateway performs the
// cluster-wide tasks.
func (s *Server) first(ctx context.Context) (bool, error) {
	gateways, err := meta.ListGateways(ctx, s.store)
	return err == nil && len(gateways) > 0 && gateways[0].ID == s.id, err
}

// scheduled calls fn for each volume that has a schedule. owner is empty if no gateway has the
// volume.
func (s *Server) scheduled(ctx context.Context,
	fn func(v meta.VolumeMeta, s meta.SnapshotsMeta, owner string) error) error {
	all, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return err
	}
	var owners map[block.VolumeID]meta.OwnerMeta
	for _, one := range all {
		if len(one.Schedule) == 0 {
			continue
		}
		if owners == nil {
			if owners, err = meta.ListOwners(ctx, s.store); err != nil {
				return err
			}
		}
		v, err := meta.GetVolume(ctx, s.store, one.Volume)
		if errors.Is(err, block.NotFound) ||
			err == nil && (v.State != meta.Ready || v.Trash != nil || v.Revert != nil) {
			continue
		}
		if err == nil {
			err = fn(v, one, owners[v.ID].Gateway)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// overdue reports volumes whose scheduled snapshots are overdue.
func (s *Server) overdue(ctx context.Context, now time.Time) (out []*clusterpb.Problem, err error) {
	err = s.scheduled(ctx, func(v meta.VolumeMeta, s meta.SnapshotsMeta, owner string) error {
		if plan, late := s.Overdue(v, owner != "", now); plan != "" {
			out = append(out, &clusterpb.Problem{Severity: clusterpb.SeverityWarning,
				What: fmt.Sprintf("the %s snapshot of volume %s is overdue by %v", plan, v.Name,
					late.Round(time.Minute)),
				Remedy: fmt.Sprintf("take one with `firn snapshot create %s@now`, which says what is in the way",
					v.Name)})
		}
		return nil
	})
	return out, err
}
