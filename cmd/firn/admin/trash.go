package admin

import (
	"context"
	"slices"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
)

// trashAPI implements clusterpb.TrashAdminServer.
type trashAPI struct {
	clusterpb.UnimplementedTrashAdminServer
	*Server
}

// Remove implements clusterpb.TrashAdminServer.
func (a trashAPI) Remove(ctx context.Context, r *clusterpb.TrashRequest) (*clusterpb.TrashedVolume, error) {
	trash := meta.TrashVolume
	if r.DespiteClones {
		trash = meta.TrashParent
	}
	v, err := a.remove(ctx, r.Name, r.Id, trash)
	if err != nil {
		return nil, err
	}
	return a.trashed(v), nil
}

// List implements clusterpb.TrashAdminServer.
func (a trashAPI) List(ctx context.Context, _ *clusterpb.ListTrashRequest) (*clusterpb.ListTrashResponse, error) {
	all, err := meta.ListTrash(ctx, a.store)
	if err != nil || len(all) == 0 {
		return &clusterpb.ListTrashResponse{}, err
	}
	out := a.trashedAll(all)
	volumes := make([]*clusterpb.Volume, 0, len(all))
	for _, v := range out.Volumes {
		volumes = append(volumes, v.Volume)
	}
	return out, a.measure(ctx, volumes...)
}

// Restore implements clusterpb.TrashAdminServer.
func (a trashAPI) Restore(ctx context.Context, r *clusterpb.RestoreRequest) (*clusterpb.Volume, error) {
	return a.one(ctx)(meta.RestoreVolume(ctx, a.store, r.Name, r.NewName))
}

// inTrash returns the volumes in the trash that have these names or UUIDs, or all of them if there are no names.
func (s *Server) inTrash(ctx context.Context, names []string) (chosen []meta.VolumeMeta, err error) {
	if len(names) == 0 {
		return meta.ListTrash(ctx, s.store)
	}
	for _, name := range names {
		v, err := meta.FindTrash(ctx, s.store, name)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(chosen, func(c meta.VolumeMeta) bool { return c.ID == v.ID }) {
			chosen = append(chosen, v)
		}
	}
	return chosen, nil
}

// Empty implements clusterpb.TrashAdminServer.
func (a trashAPI) Empty(ctx context.Context, r *clusterpb.EmptyTrashRequest) (*clusterpb.ListTrashResponse, error) {
	chosen, err := a.inTrash(ctx, r.Names)
	if err != nil {
		return nil, err
	}
	if err := meta.EmptyTrash(ctx, a.store, chosen); err != nil {
		return nil, err
	}
	return a.trashedAll(chosen), nil
}

func (s *Server) trashedAll(all []meta.VolumeMeta) *clusterpb.ListTrashResponse {
	out := &clusterpb.ListTrashResponse{}
	for _, v := range all {
		out.Volumes = append(out.Volumes, s.trashed(v))
	}
	return out
}

// trashed converts a volume in the trash to its API message. Such a volume has neither an owner nor clients.
func (s *Server) trashed(v meta.VolumeMeta) *clusterpb.TrashedVolume {
	return &clusterpb.TrashedVolume{Volume: s.present(v, nil, nil), Was: v.Trash.Name, Hours: int32(v.Trash.Hours)}
}
