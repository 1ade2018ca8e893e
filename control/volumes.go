package control

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/permit"
	"firn.io/firn/control/policy"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/textfmt"
)

// CreateVolume implements clusterpb.AdminServer. Creating a volume needs only etcd, so the response also says
// whether the nodes are ready to serve the volume.
func (a adminAPI) CreateVolume(ctx context.Context, r *api.CreateVolumeRequest) (*api.Volume, error) {
	return a.createVolume(ctx, newVolumeID(ctx), r, nil)
}

// createVolume is CreateVolume, with the source of a live restore or nil.
func (a adminAPI) createVolume(ctx context.Context, id block.VolumeID, r *api.CreateVolumeRequest,
	from *meta.SourceMeta) (*api.Volume, error) {
	origin, err := backupOrigin(r.Origin)
	if err != nil {
		return nil, err
	}
	closed, err := a.inheritsClosed(ctx, r.Origin)
	if err != nil {
		return nil, err
	}
	v, err := a.catalog.CreateVolume(ctx, meta.NewVolume{
		ID: id, Source: from, Name: r.Name, SizeBytes: r.SizeBytes, BlockSize: int(r.BlockSize),
		Replicas: int(r.Replicas), QuotaBytes: r.QuotaBytes, TierAfter: r.TierAfterSeconds, Closed: closed,
		Unfinished: r.Unfinished, Limits: block.Limits{IOPS: r.IopsLimit, Bandwidth: r.BandwidthLimit},
		Origin: origin,
	})
	out, err := a.one(ctx)(v, err)
	if err != nil {
		return nil, err
	}
	groups := v.Groups()
	if err := a.groupsReady(ctx, func(g block.GroupID) bool { return slices.Contains(groups, g) }); err != nil {
		out.Waits = err.Error()
	}
	return out, nil
}

// ListVolumes implements clusterpb.AdminServer.
func (a adminAPI) ListVolumes(ctx context.Context,
	r *api.ListVolumesRequest) (*api.ListVolumesResponse, error) {
	volumes, err := a.Volumes(ctx)
	if err != nil {
		return nil, err
	}
	volumes, next, err := pageOf(r, permit.Visible(ctx, volumes), (*api.Volume).GetId)
	if err != nil {
		return nil, err
	}
	return &api.ListVolumesResponse{Volumes: volumes, NextPageToken: next}, a.measure(ctx, volumes...)
}

// ShowVolume implements clusterpb.AdminServer.
func (a adminAPI) ShowVolume(ctx context.Context, r *api.ShowVolumeRequest) (*api.Volume, error) {
	found, err := a.catalog.find(ctx, r.Name)
	v, err := a.one(ctx)(found, err)
	if err != nil {
		return nil, err
	}
	snapshots, err := meta.GetSnapshots(ctx, a.store, found.ID)
	if err != nil {
		return nil, err
	}
	v.Schedule, v.Snapshots = snapshots.Schedule.String(), uint32(len(snapshots.Listed()))
	v.Template = found.IsTemplate(snapshots)
	backups, err := meta.GetBackups(ctx, a.store, found.ID)
	if err != nil {
		return nil, err
	}
	v.Backups = presentBackups(backups, snapshots.Snapshots, time.Now())
	p, err := meta.GetBackupPolicy(ctx, a.store, found.ID)
	if err != nil {
		return nil, err
	}
	policy.Show(v, found, p, time.Now())
	return v, cmp.Or(a.addSites(ctx, v), a.measure(ctx, v))
}

// ResizeVolume implements clusterpb.AdminServer.
func (a adminAPI) ResizeVolume(ctx context.Context, r *api.ResizeVolumeRequest) (*api.Volume, error) {
	if r.SizeBytes <= 0 {
		return nil, block.Errorf(block.Invalid, "size %d: it must be above 0", r.SizeBytes)
	}
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	return a.settingsAtOwner(ctx, v.ID, api.Admin_ResizeVolume_FullMethodName, r, func() (*api.Volume, error) {
		if r.Shrink && !r.Force {
			if err := a.shrinkable(ctx, v, r.SizeBytes); err != nil {
				return nil, err
			}
		}
		quotas, err := meta.GetQuotas(ctx, a.store)
		if err != nil {
			return nil, err
		}
		return a.one(ctx)(a.change(ctx, v.ID,
			cluster.Settings{SizeBytes: r.SizeBytes, Shrink: r.Shrink, Claim: len(quotas) > 0}))
	})
}

// shrinkable returns an error if clients use the volume, since their file systems may extend beyond
// the new end.
func (a adminAPI) shrinkable(ctx context.Context, v meta.VolumeMeta, bytes int64) error {
	if bytes >= v.SizeBytes {
		return nil
	}
	for _, o := range a.gateway.Volumes() {
		switch {
		case o.Geometry.ID != v.ID:
		case o.Clients > 0:
			return block.Errorf(block.Busy,
				"volume %q has %d %s at gateway %s, which may be using the data that shrinking removes: disconnect them first, or shrink with --force, which may damage their file system for good",
				v.Name, o.Clients, textfmt.Plural(o.Clients, "client"), a.id)
		default:
			return nil
		}
	}
	return meta.CheckUnused(ctx, a.store, v)
}

// RenameVolume implements clusterpb.AdminServer.
func (a adminAPI) RenameVolume(ctx context.Context, r *api.RenameVolumeRequest) (*api.Volume, error) {
	if r.Name == r.NewName {
		return nil, block.Errorf(block.Exists, "volume %q has that name already", r.Name)
	}
	return a.one(ctx)(meta.RenameVolume(ctx, a.store, r.Name, r.NewName))
}

// RemoveVolume implements clusterpb.AdminServer.
func (a adminAPI) RemoveVolume(ctx context.Context,
	r *api.RemoveVolumeRequest) (*api.RemoveVolumeResponse, error) {
	_, err := a.remove(ctx, r.Name, r.Id, a.stopAndDelete)
	return &api.RemoveVolumeResponse{}, err
}

// remove detaches a volume that has no clients, and then removes it from the catalog by calling the function
// "end". Unless id is empty, the volume must have that id.
func (s *Server) remove(ctx context.Context, name, id string,
	end func(context.Context, meta.Store, string, block.VolumeID) (meta.VolumeMeta, error)) (meta.VolumeMeta, error) {
	v, err := meta.FindVolume(ctx, s.store, name)
	if err != nil {
		return v, err
	}
	meant := v.ID
	if id != "" {
		if meant, err = block.ParseUUID(id); err != nil {
			return v, block.Wrap(block.Invalid, err, "id of the volume to remove")
		}
	}
	if meant != v.ID {
		return v, block.Errorf(block.NotFound,
			"the name %q now belongs to another volume, %s: volume %s was renamed or removed in the meantime",
			name, v.ID, meant)
	}
	if err := meta.CheckNoLUN(ctx, s.store, v); err != nil {
		return v, err
	}
	if v.IsStandby() {
		return s.removeStandby(ctx, v, func() (meta.VolumeMeta, error) { return end(ctx, s.store, name, meant) })
	}
	// Detach now, so that a volume whose last client has just left can be removed without waiting. If the owner
	// does not answer, the catalog refuses the removal.
	owner, err := s.ownerOf(ctx, v.ID)
	if err != nil {
		return v, err
	}
	owner = cmp.Or(owner, s.id)
	if answer, _, err := s.release(ctx, owner, v, false); err != nil && owner == s.id {
		return v, err
	} else if answer == gateway.Busy {
		return v, s.namingJob(ctx, v, block.Errorf(block.Busy,
			"volume %q is attached: it has clients at gateway %s; `firn detach %s` detaches it from this machine, and with --force from all others, which lose what they have not yet written",
			v.Name, owner, v.Name))
	}
	removed, err := end(ctx, s.store, name, meant)
	return removed, s.namingJob(ctx, v, err)
}

// ListNodes implements clusterpb.AdminServer.
func (a adminAPI) ListNodes(ctx context.Context, _ *api.ListNodesRequest) (*api.ListNodesResponse, error) {
	nodes, err := a.nodes(ctx)
	if err == nil {
		a.addHealth(ctx, nodes, wire.TierRequest{})
	}
	return &api.ListNodesResponse{Nodes: nodes}, err
}

// Status implements clusterpb.AdminServer.
func (a adminAPI) Status(ctx context.Context, _ *api.StatusRequest) (*api.StatusResponse, error) {
	return a.Server.Status(ctx)
}

// Health implements clusterpb.AdminServer. It also answers while etcd is unavailable, since that is when
// operators need it most.
func (a adminAPI) Health(ctx context.Context, r *api.HealthRequest) (*api.HealthResponse, error) {
	var problems []*api.Problem
	var members []*api.EtcdMember
	if r.OwnClients {
		problems = a.clients()
	} else {
		s, err := a.Server.Status(ctx)
		if err != nil {
			return nil, err
		}
		problems, members = s.Problems, s.EtcdMembers
	}
	return &api.HealthResponse{Healthy: api.Healthy(problems), Problems: problems, Version: a.version,
		ClockMs: time.Now().UnixMilli(), EtcdMembers: members, Advice: a.accessAdvice()}, nil
}

// change changes a volume's settings. Only the volume's owner may do that (F8), so change first attaches the
// volume to this gateway. Call it through atOwner.
func (s *Server) change(ctx context.Context, id block.VolumeID, want cluster.Settings) (meta.VolumeMeta, error) {
	h, err := s.open(ctx, id, gateway.Use{})
	if err != nil {
		return meta.VolumeMeta{}, err
	}
	defer h.Release()
	client := s.catalog.client.For(id)
	return loop.Await(ctx, client.Loop(),
		func(done func(meta.VolumeMeta, error)) { client.StartSettings(ctx, id, want, done) }, nil)
}

// open attaches a volume to this gateway for a change.
func (s *Server) open(ctx context.Context, id block.VolumeID, use gateway.Use) (*gateway.Handle, error) {
	return access.OpenByID(ctx, s.gateway, s.store, id, use)
}

// one returns a function that converts the result of a catalog call to the API's response.
func (s *Server) one(ctx context.Context) func(meta.VolumeMeta, error) (*api.Volume, error) {
	return func(v meta.VolumeMeta, err error) (*api.Volume, error) {
		if err != nil {
			return nil, err
		}
		owners, err := meta.ListOwners(ctx, s.store)
		if err != nil {
			return nil, err
		}
		out := s.present(v, owners, s.clientsHere())
		if out.Closed, err = s.closed(ctx, v); err != nil {
			return nil, err
		}
		if v.Parent != nil {
			out.Parent, err = s.parentOf(ctx, v)
			above, _ := meta.Ancestors(ctx, s.store, v) // a restored etcd may briefly lack one
			out.Ancestors = uint32(len(above))
		}
		return out, err
	}
}

// clientsHere returns how many clients each volume has at this gateway.
func (s *Server) clientsHere() map[block.VolumeID]int {
	out := map[block.VolumeID]int{}
	for _, o := range s.gateway.Volumes() {
		out[o.Geometry.ID] = o.Clients
	}
	return out
}

func (s *Server) present(v meta.VolumeMeta, owners map[block.VolumeID]meta.OwnerMeta,
	clients map[block.VolumeID]int) *api.Volume {
	out := &api.Volume{
		Name: v.Name, Id: v.ID.String(), SizeBytes: v.SizeBytes, BlockSize: uint32(v.BlockSize),
		Replicas: uint32(v.Replicas), ReadOnly: v.ReadOnly,
		State: string(v.State), Generation: uint32(v.Generation), Epoch: uint64(v.Epoch),
		AttachedTo: owners[v.ID].Gateway, Waits: v.Waiting, Clients: uint32(clients[v.ID]),
		QuotaBytes: v.QuotaBytes, TierAfterSeconds: v.TierAfter,
		IopsLimit: v.Limits.IOPS, BandwidthLimit: v.Limits.Bandwidth,
	}
	out.Unfinished = v.Unfinished && strings.HasSuffix(v.Name, ".part") // older gateways rename without clearing it
	if out.AttachedTo == "" && v.CheckGivenBack() != nil {
		out.KeptBy = v.HolderGateway
	}
	if v.Revert != nil {
		out.RevertingTo = v.Name + "@" + v.Revert.ToName
	}
	if v.Restoring() {
		out.RestoringFrom = v.Source.String()
	} else if v.Source != nil {
		out.SnapshotsNeed = v.Source.String()
	}
	for _, h := range v.Admission.Hosts {
		out.ExclusiveTo = append(out.ExclusiveTo, h.Name)
	}
	if v.IsStandby() {
		out.Standby, out.ReadOnly = s.presentStandby(*v.Site), true
	}
	for _, g := range v.Groups() {
		out.Groups = append(out.Groups, uint64(g))
	}
	return out
}

// Volumes returns the cluster's volumes, without their usage.
func (s *Server) Volumes(ctx context.Context) ([]*api.Volume, error) {
	volumes, _, err := s.volumesAndTrash(ctx)
	return volumes, err
}

// volumesAndTrash returns the cluster's volumes and those in the trash, without their usage.
func (s *Server) volumesAndTrash(ctx context.Context) (volumes, trash []*api.Volume, err error) {
	all, err := meta.ListVolumes(ctx, s.store)
	if err != nil {
		return nil, nil, err
	}
	owners, err := meta.ListOwners(ctx, s.store)
	if err != nil {
		return nil, nil, err
	}
	snapshots, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return nil, nil, err
	}
	backups, err := s.backupsOfAll(ctx, snapshots)
	if err != nil {
		return nil, nil, err
	}
	policies, err := policy.All(ctx, s.store)
	if err != nil {
		return nil, nil, err
	}
	byVolume := map[block.VolumeID]meta.SnapshotsMeta{}
	for _, of := range snapshots {
		byVolume[of.Volume] = of
	}
	closed, err := s.closedAmong(ctx, all)
	if err != nil {
		return nil, nil, err
	}
	clients, parents := s.clientsHere(), parentsAmong(all, snapshots)
	for _, v := range all {
		if v.State == meta.Deleting {
			continue
		}
		shown := s.present(v, owners, clients)
		own := byVolume[v.ID]
		shown.Snapshots, shown.Template = uint32(len(own.Listed())), v.IsTemplate(own)
		shown.Backups, shown.Closed = backups[v.ID], closed(v.ID)
		policy.Show(shown, v, policies[v.ID], time.Now())
		shown.Parent = parents.name(v.Parent)
		if v.Trash == nil {
			volumes = append(volumes, shown)
		} else {
			trash = append(trash, shown)
		}
	}
	return volumes, trash, s.addSites(ctx, volumes...)
}

// measure adds the volumes' usage, as far as the nodes report it, and the replicas that they have.
func (s *Server) measure(ctx context.Context, volumes ...*api.Volume) error {
	nodes, err := s.nodes(ctx)
	if err != nil {
		return err
	}
	w := s.addHealth(ctx, nodes, wire.TierRequest{})
	w.addUsage(volumes...)
	groups, err := meta.ListGroups(ctx, s.store)
	addReplicas(groups, volumes...)
	return err
}
