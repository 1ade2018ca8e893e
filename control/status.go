package control

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

func presentGateways(all []meta.GatewayMeta) (out []*api.Gateway) {
	for _, g := range all {
		out = append(out, &api.Gateway{Id: g.ID, ApiAddr: g.Addr, NbdAddr: g.NBD, IscsiAddr: g.ISCSI})
	}
	return out
}

func (s *Server) nodes(ctx context.Context) ([]*api.Node, error) {
	all, err := meta.ListNodes(ctx, s.store)
	if err != nil {
		return nil, err
	}
	live, err := meta.ListLive(ctx, s.store)
	if err != nil {
		return nil, err
	}
	drains, err := meta.ListDrains(ctx, s.store)
	if err != nil {
		return nil, err
	}
	var out []*api.Node
	for _, n := range all {
		_, alive := live[n.ID]
		v := &api.Node{Id: uint32(n.ID), Addr: n.Addr, Zone: n.Zone, Alive: alive,
			Draining: drains.HasNode(n.ID)}
		for _, d := range n.Disks {
			if !d.Absent {
				v.Disks = append(v.Disks, &api.Disk{Id: d.ID.String(), CapacityBytes: d.CapacityBytes,
					Failed: d.Failed, Draining: drains.Has(n.ID, d.ID)})
			}
		}
		out = append(out, v)
	}
	return out, nil
}

// Status returns the state of the cluster. While etcd does not answer, it returns that problem and
// the volumes attached to this gateway.
func (s *Server) Status(ctx context.Context) (*api.StatusResponse, error) {
	st, err := s.statusOfCluster(ctx, s.patience())
	if err == nil {
		s.addConnections(ctx, st.Nodes)
		s.usage.addTo(st)
		st.Problems = s.servers.Problems(st.Problems)
		st.Problems = append(st.Problems, s.expire.problems(ctx, st)...)
		return st, nil
	}
	if kind := block.KindOf(err); kind != block.Unavailable && kind != block.Corrupt {
		return nil, err
	}
	st = s.statusHere()
	st.Partial = true
	st.Problems = withCause(s.clients(), err)
	s.usage.addTo(st)
	st.Problems = s.servers.Problems(st.Problems)
	st.Problems = append(st.Problems, s.expire.OwnProblems(time.Now())...)
	for _, o := range s.gateway.Volumes() {
		g := o.Geometry
		st.Volumes = append(st.Volumes, &api.Volume{
			Name:       g.Name,
			Id:         g.ID.String(),
			SizeBytes:  g.SizeBytes,
			BlockSize:  uint32(g.LogicalBlockBytes),
			ReadOnly:   g.ReadOnly,
			State:      string(meta.Ready),
			AttachedTo: s.id,
			Clients:    uint32(o.Clients),
		})
	}
	return st, nil
}

// statusTime bounds the requests to etcd for a status. It is short, so that the caller learns that etcd is
// unavailable before the caller's own timeout expires.
const statusTime = 2 * time.Second

// volumesTime bounds listing all volumes, once etcd has answered. Listing 100,000 takes seconds.
const volumesTime = 10 * time.Second

// awayTime is the shorter timeout that is used instead of statusTime while etcd is known to be unreachable. It is
// still long enough to notice that etcd is back.
const awayTime = 300 * time.Millisecond

func (s *Server) patience() time.Duration {
	if s.catalog.StoreProblem() != nil {
		return awayTime
	}
	return statusTime
}

func (s *Server) statusHere() *api.StatusResponse {
	return &api.StatusResponse{ClusterId: s.cluster.String(), Version: s.version, Gateway: s.id,
		NbdAddr: s.nbdAddr, Cache: s.cacheStats()}
}

// statusOfCluster returns the full status. It fails if etcd does not answer the first request within patience.
func (s *Server) statusOfCluster(ctx context.Context, patience time.Duration) (*api.StatusResponse, error) {
	st := s.statusHere()
	first, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	groups, err := meta.ListGroups(first, s.store)
	if err != nil {
		return nil, err
	}
	begun := time.Now()
	listing, cancel := context.WithTimeout(ctx, volumesTime)
	defer cancel()
	var trash []*api.Volume
	if st.Volumes, trash, err = s.volumesAndTrash(listing); err != nil {
		return nil, err
	}
	// Add the time that listing the volumes took, since they may have to be listed once more.
	ctx, cancel = context.WithTimeout(ctx, statusTime+time.Since(begun))
	defer cancel()
	nodes, w, c, err := s.wellness(ctx, groups)
	if err != nil {
		return nil, err
	}
	st.Nodes = nodes
	w.addUsage(st.Volumes...)
	w.addUsage(trash...)
	addReplicas(groups, st.Volumes...)
	st.TrashVolumes, st.TrashBytes = uint32(len(trash)), usedBy(trash)
	if cold, silent := w.cold.total(groups, slices.Concat(st.Volumes, trash)); silent == 0 {
		st.ColdBytes = &cold
	}
	known, err := meta.ListKnownGateways(ctx, s.store) // first, or one that starts now would seem to be down
	if err != nil {
		return nil, err
	}
	gateways, err := meta.ListGateways(ctx, s.store) // those with a valid lease
	if err != nil {
		return nil, err
	}
	st.Gateways = presentGateways(gateways)
	st.Groups, st.Repairs = uint32(len(groups)), repairsOf(groups, nodes, w.copies)
	st.Backlog = backlogOf(groups, wantedReplicas(slices.Concat(st.Volumes, trash)), nodes, st.Repairs)
	st.DegradedGroups, st.StuckGroups = uint32(len(c.Degraded)), uint32(len(c.Stuck))
	for _, g := range c.Degraded {
		st.DegradedGroupIds = append(st.DegradedGroupIds, uint64(g))
	}
	for _, g := range c.Stuck {
		st.StuckGroupIds = append(st.StuckGroupIds, uint64(g))
	}
	if st.FileSystems, err = s.fileSystems(ctx, st.Volumes); err != nil {
		return nil, err
	}
	view := health.Cluster{Now: time.Now(), Gateway: s.id, Gateways: st.Gateways, Scrubs: w.scrubs,
		Nodes: nodes, Reports: w.reports, Groups: groups, Replicas: w.served, KnownGateways: known,
		Tier: w.cold.view(slices.Concat(st.Volumes, trash)), Volumes: st.Volumes, FileSystems: st.FileSystems}
	if view.Reverts, err = s.lockedByReverts(ctx, st.Volumes); err != nil {
		return nil, err
	}
	if view.LiveRestores, err = s.liveRestores(ctx, st.Volumes); err != nil {
		return nil, err
	}
	if view.Schedules, err = s.schedules(ctx); err != nil {
		return nil, err
	}
	if view.NextExpendable, err = s.nextExpendable(ctx, nodes, &w.cold); err != nil {
		return nil, err
	}
	if view.ISCSI, err = meta.LoadISCSI(ctx, s.store); err != nil {
		return nil, err
	}
	view.Own, view.Others = s.clients(), s.clientsElsewhere(ctx, gateways)
	st.Problems = append(health.Check(view), health.CheckAccess(s.guard.Policy().Rules(), gateways)...)
	return st, nil
}

// usedBy returns the disk space that one copy of the volumes' data takes, or nil if that is unknown.
func usedBy(volumes []*api.Volume) *int64 {
	var sum int64
	for _, v := range volumes {
		if v.UsedBytes == nil {
			return nil
		}
		sum += *v.UsedBytes
	}
	return &sum
}

// ListGateways implements api.AdminServer.
func (a adminAPI) ListGateways(ctx context.Context, _ *api.ListGatewaysRequest) (*api.ListGatewaysResponse, error) {
	gateways, err := meta.ListGateways(ctx, a.store)
	if err != nil {
		return nil, err
	}
	return &api.ListGatewaysResponse{Gateways: presentGateways(gateways)}, nil
}

// RemoveGateway implements api.AdminServer.
func (a adminAPI) RemoveGateway(ctx context.Context, r *api.RemoveGatewayRequest) (*api.RemoveGatewayResponse, error) {
	return &api.RemoveGatewayResponse{}, meta.RemoveGateway(ctx, a.store, r.Gateway)
}
