package control

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// expend removes the oldest expendable snapshots that free bytes on the disk and have no clients. It does nothing
// until the space of removed snapshots is free, so that no more are removed than necessary. sweeping says that a
// node is still freeing such space. expend reports whether it removed any.
func (s *Server) expend(ctx context.Context, disk *diskPressure, volumes []meta.VolumeMeta,
	sweeping bool) (some bool, err error) {
	if sweeping || len(disk.held) == 0 {
		return false, nil
	}
	snapshots, err := meta.ListSnapshots(ctx, s.store)
	if _, busy := meta.Expendable(snapshots); err != nil || busy {
		return false, err
	}
	for _, set := range disk.fromSnapshots(snapshots, volumes) {
		switch err := s.removeSnapshots(ctx, set, false); {
		case err == nil:
			for _, one := range set {
				s.auditRemoval(one, "it was expendable, and a disk is nearly full")
				s.log.Warn("removed an expendable snapshot, because a disk is nearly full",
					"volume", one.volume.Name+"@"+one.Name)
			}
			return true, nil
		case !passable(err):
			return false, err
		}
	}
	return false, nil
}

// nextExpendable returns the name of the snapshot that is removed next to make room, or "".
func (s *Server) nextExpendable(ctx context.Context, nodes []*api.Node, c *coldData) (string, error) {
	if !crowded(nodes) {
		return "", nil
	}
	snapshots, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return "", err
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	for _, disk := range crowdings(nodes, c.filling, volumes) {
		if sets := disk.fromSnapshots(snapshots, volumes); len(sets) > 0 {
			return sets[0][0].volume.Name + "@" + sets[0][0].Name, nil
		}
	}
	return "", err
}
