package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// expendable returns the snapshots to remove if disks stay nearly full, in order of removal. It leaves out
// snapshots that clones need, and volumes whose snapshots hold no data of their own, since removing those
// would free nothing. busy means that the space of removed snapshots is still being freed.
func (s *Server) expendable(ctx context.Context, c *coldData) (out []named, busy bool, err error) {
	snapshots, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return nil, false, err
	}
	all, busy := meta.Expendable(snapshots)
	all = slices.DeleteFunc(all, func(one meta.ExpendableSnapshot) bool { return c.snapshots[one.Volume] == 0 })
	if len(all) == 0 {
		return nil, busy, nil
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	for _, one := range all {
		i := slices.IndexFunc(volumes, func(v meta.VolumeMeta) bool { return v.ID == one.Volume })
		if i < 0 || volumes[i].State != meta.Ready || volumes[i].Trash != nil ||
			slices.ContainsFunc(meta.Clones(volumes, one.Volume),
				func(v meta.VolumeMeta) bool { return v.Parent.Generation == one.Generation }) {
			continue
		}
		out = append(out, named{volumes[i], one.Snapshot})
	}
	return out, busy || c.sweeping, err
}

// expend removes the oldest expendable snapshot that has no clients. It does nothing until the previous
// snapshot's space is free, so that no more are removed than necessary. It reports whether it removed a
// snapshot, or has one to remove once that space is free.
func (a snapshotAPI) expend(ctx context.Context, c *coldData) (some bool, err error) {
	all, busy, err := a.expendable(ctx, c)
	if err != nil || busy {
		return len(all) > 0, err
	}
	for _, one := range all {
		name := one.volume.Name + "@" + one.Name
		_, err := a.RemoveSnapshots(ctx, &clusterpb.RemoveSnapshotsRequest{Names: []string{name}})
		if err == nil {
			a.log.Warn("removed an expendable snapshot, because a disk is nearly full", "volume", name)
			return true, nil
		}
		if !errors.Is(err, block.Busy) && !errors.Is(err, block.NotFound) {
			return false, err
		}
	}
	return false, nil
}

// expendProblems warns that snapshots are being removed to make room.
func (s *Server) expendProblems(ctx context.Context, nodes []*clusterpb.Node,
	c *coldData) ([]*clusterpb.Problem, error) {
	if !crowded(nodes) {
		return nil, nil
	}
	all, _, err := s.expendable(ctx, c)
	if err != nil || len(all) == 0 {
		return nil, err
	}
	return []*clusterpb.Problem{{Severity: clusterpb.SeverityWarning,
		What: fmt.Sprintf("a disk is nearly full, so expendable snapshots are removed, oldest first: %s@%s is next",
			all[0].volume.Name, all[0].Name),
		Remedy: "to keep them, give Firn more room, or remove what is not needed"}}, nil
}
