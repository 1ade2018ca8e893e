package control

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// closed reports whether access rules, of iSCSI or of NBD, guard a volume.
func (s *Server) closed(ctx context.Context, v meta.VolumeMeta) (bool, error) {
	c, err := meta.LoadISCSI(ctx, s.store)
	if err != nil {
		return false, err
	}
	if len(c.NBDRules) > 0 {
		return true, nil
	}
	return c.ClosedNow(ctx, s.store, v)
}

// closedAmong returns a function that is like Server.closed for each of all volumes.
func (s *Server) closedAmong(ctx context.Context, all []meta.VolumeMeta) (func(block.VolumeID) bool, error) {
	c, err := meta.LoadISCSI(ctx, s.store)
	if err != nil {
		return nil, err
	}
	lineages := make(map[block.VolumeID]meta.Lineage, len(all))
	for i := range all {
		lineages[all[i].ID] = all[i].Lineage()
	}
	find := func(id block.VolumeID) (meta.Lineage, bool) {
		l, found := lineages[id]
		return l, found
	}
	return func(id block.VolumeID) bool { return len(c.NBDRules) > 0 || c.Closed(id, find) }, nil
}

// inheritsClosed reports whether a volume that is filled from origin must be closed. origin may be nil.
func (s *Server) inheritsClosed(ctx context.Context, origin *api.Origin) (bool, error) {
	if origin.GetClosed() || origin.GetVolumeId() == "" {
		return origin.GetClosed(), nil
	}
	id, err := block.ParseUUID(origin.VolumeId)
	if err != nil {
		return false, block.Wrap(block.Invalid, err, "id of the volume that the data come from")
	}
	return meta.IsClosed(ctx, s.store, id)
}

// InheritAccess implements clusterpb.ISCSIAdminServer.
func (a iscsiAPI) InheritAccess(ctx context.Context,
	r *api.InheritAccessRequest) (*api.SessionsEnded, error) {
	id, err := block.ParseUUID(r.VolumeId)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "id of the volume")
	}
	closed, err := a.inheritsClosed(ctx, r.Origin)
	if err != nil || !closed {
		return &api.SessionsEnded{}, err
	}
	before := a.targets.Withdrawn()
	if err := meta.CloseVolume(ctx, a.store, id); err != nil {
		return nil, err
	}
	return a.settle(ctx, before), nil
}
