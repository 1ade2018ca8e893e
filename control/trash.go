package control

import (
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/audit"
	"firn.io/firn/control/permit"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// trashAPI implements clusterpb.TrashAdminServer.
type trashAPI struct {
	api.UnimplementedTrashAdminServer
	*Server
}

// Remove implements clusterpb.TrashAdminServer.
func (a trashAPI) Remove(ctx context.Context, r *api.TrashRequest) (*api.TrashedVolume, error) {
	trash := meta.TrashVolume
	if r.DespiteClones {
		trash = meta.TrashParent
	}
	v, err := a.remove(ctx, r.Name, r.Id, trash)
	if err != nil {
		return nil, err
	}
	_ = a.policies.Stop(ctx, v.ID) // otherwise a running backup merely goes on
	return a.trashed(v), nil
}

// List implements clusterpb.TrashAdminServer.
func (a trashAPI) List(ctx context.Context, r *api.ListTrashRequest) (*api.ListTrashResponse, error) {
	all, err := meta.ListTrash(ctx, a.store)
	if err != nil || len(all) == 0 {
		return &api.ListTrashResponse{}, err
	}
	out := a.trashedAll(permit.Visible(ctx, all))
	out.Volumes, out.NextPageToken, err = pageOf(r, out.Volumes,
		func(t *api.TrashedVolume) string { return t.Volume.Id })
	if err != nil {
		return nil, err
	}
	volumes := make([]*api.Volume, 0, len(all))
	for _, v := range out.Volumes {
		volumes = append(volumes, v.Volume)
	}
	return out, a.measure(ctx, volumes...)
}

// Restore implements clusterpb.TrashAdminServer.
func (a trashAPI) Restore(ctx context.Context, r *api.RestoreRequest) (*api.Volume, error) {
	v, err := meta.RestoreVolume(ctx, a.store, r.Name, r.NewName)
	if err == nil {
		if err := a.witness(ctx, v); err != nil {
			a.log.Warn("until the volume is next attached, a restore of etcd would put it back into the trash",
				"volume", v.Name, "err", err)
		}
	}
	return a.one(ctx)(v, err)
}

// witnessTime bounds Server.witness.
const witnessTime = 5 * time.Second

// witness attaches a volume that has left the trash for a moment, so that its groups have a newer epoch than any
// backup of etcd that has it in the trash. Such a backup is then corrected (S8), and does not delete the volume.
func (s *Server) witness(ctx context.Context, v meta.VolumeMeta) error {
	ctx, cancel := context.WithTimeout(ctx, witnessTime)
	defer cancel()
	groups := v.Groups()
	if err := s.groupsReady(ctx, func(g block.GroupID) bool { return slices.Contains(groups, g) }); err != nil {
		return err
	}
	if v.IsStandby() || v.Revert != nil { // no client could attach it
		client := s.catalog.client.For(v.ID)
		_, err := loop.Await(ctx, client.Loop(), func(done func(struct{}, error)) {
			client.StartFence(ctx, v, func(err error) { done(struct{}{}, err) })
		}, nil)
		return err
	}
	h, err := s.open(ctx, v.ID, gateway.Use{})
	if err != nil {
		return err
	}
	h.Release()
	_ = s.gateway.Detach(ctx, v.ID, false) // fails if a client has come meanwhile
	return nil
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
func (a trashAPI) Empty(ctx context.Context, r *api.EmptyTrashRequest) (*api.ListTrashResponse, error) {
	chosen, err := a.inTrash(ctx, r.Names)
	if err != nil {
		return nil, err
	}
	if err := meta.EmptyTrash(chosen, func(v meta.VolumeMeta) error {
		_, err := a.deleteVolume(ctx, a.store, v.Name, v.ID)
		return err
	}); err != nil {
		return nil, err
	}
	return a.trashedAll(chosen), nil
}

// expireEvery is how often the first gateway looks for volumes whose time in the trash is over.
const expireEvery = time.Minute

// expireTrash deletes the volumes that the coordinator leaves to gateways (see meta.AgeTrash), until ctx ends.
func (s *Server) expireTrash(ctx context.Context) {
	var expired map[block.VolumeID]bool
	for {
		select {
		case <-time.After(expireEvery):
		case <-ctx.Done():
			return
		}
		var err error
		if expired, err = s.deleteExpired(ctx, expired); err != nil && ctx.Err() == nil && !errors.Is(err, block.Busy) {
			s.log.Warn("cannot delete a volume whose time in the trash is over; trying again", "err", err)
		}
	}
}

// deleteExpired returns the volumes whose time in the trash is over, and deletes those that the last call has
// returned, too. In between, the groups can correct a catalog that was restored from a backup (S8).
func (s *Server) deleteExpired(ctx context.Context,
	before map[block.VolumeID]bool) (expired map[block.VolumeID]bool, err error) {
	if first, err := s.first(ctx); err != nil || !first {
		return nil, err
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	if err != nil {
		return nil, err
	}
	expired = map[block.VolumeID]bool{}
	due := slices.DeleteFunc(meta.Trashed(volumes), func(v meta.VolumeMeta) bool {
		expired[v.ID] = v.Trash.Hours == 0
		return !expired[v.ID] || !before[v.ID]
	})
	return expired, meta.EmptyTrash(withoutAncestors(due, volumes), func(v meta.VolumeMeta) error {
		_, err := s.deleteVolume(ctx, s.store, v.Name, v.ID)
		if err == nil {
			s.guard.Audit(audit.Expired(authz.Volume{Name: v.Trash.Name, ID: v.ID}))
		}
		return err
	})
}

// withoutAncestors removes from due the volumes that any other volume reads from. They may stay in the trash for
// years, and each attempt to delete one would ask all gateways and list all volumes.
func withoutAncestors(due, volumes []meta.VolumeMeta) []meta.VolumeMeta {
	parents := map[block.VolumeID]*meta.ParentMeta{}
	for _, v := range due {
		parents[v.ID] = v.Parent
	}
	needed := map[block.VolumeID]bool{}
	for _, v := range volumes {
		if _, goes := parents[v.ID]; goes || v.State == meta.Deleting {
			continue
		}
		for p := v.Parent; p != nil && !needed[p.Volume]; p = parents[p.Volume] {
			needed[p.Volume] = true
		}
	}
	return slices.DeleteFunc(due, func(v meta.VolumeMeta) bool { return needed[v.ID] })
}

func (s *Server) trashedAll(all []meta.VolumeMeta) *api.ListTrashResponse {
	out := &api.ListTrashResponse{}
	for _, v := range all {
		out.Volumes = append(out.Volumes, s.trashed(v))
	}
	return out
}

// trashed converts a volume in the trash to its API message. Such a volume has neither an owner nor clients.
func (s *Server) trashed(v meta.VolumeMeta) *api.TrashedVolume {
	return &api.TrashedVolume{Volume: s.present(v, nil, nil), Was: v.Trash.Name, Hours: int32(v.Trash.Hours)}
}
