package control

import (
	"context"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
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
	patience := statusTime
	if s.catalog.StoreProblem() != nil {
		patience = awayTime
	}
	st, err := s.statusOfCluster(ctx, patience)
	if err == nil {
		st.Problems = append(st.Problems, s.usage.Problems()...)
		st.Problems = append(st.Problems, s.expire.problems(ctx, st)...)
		return st, nil
	}
	if block.KindOf(err) != block.Unavailable {
		return nil, err
	}
	st = s.statusHere()
	st.Partial = true
	st.Problems = s.clients()
	st.Problems = append(st.Problems, &api.Problem{
		Severity: api.SeverityError, What: err.Error(),
		Remedy: "volumes can be attached, created and changed again when it answers",
	})
	st.Problems = append(st.Problems, s.usage.Problems()...)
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
	gateways, err := meta.ListGateways(ctx, s.store) // those with a valid lease
	if err != nil {
		return nil, err
	}
	st.Gateways = presentGateways(gateways)
	st.Groups, st.Repairs = uint32(len(groups)), repairsOf(groups, nodes, w.copies)
	if st.Backlog, err = s.backlog(ctx, groups, nodes, st.Repairs); err != nil {
		return nil, err
	}
	st.DegradedGroups, st.StuckGroups = uint32(len(c.degraded)), uint32(len(c.stuck))
	for _, g := range c.degraded {
		st.DegradedGroupIds = append(st.DegradedGroupIds, uint64(g))
	}
	for _, g := range c.stuck {
		st.StuckGroupIds = append(st.StuckGroupIds, uint64(g))
	}
	st.Problems = append(nodeProblems(st.Nodes, groups), groupProblems(groups, st.Nodes, w.served)...)
	st.Problems = append(st.Problems, w.problems...)
	st.Problems = append(st.Problems, fitProblem(st.Volumes, st.Nodes)...)
	st.Problems = append(st.Problems, singleCopies(st.Volumes, st.Nodes)...)
	st.Problems = append(st.Problems, quotaProblems(st.Volumes)...)
	st.Problems = append(st.Problems, w.cold.problems(nodes)...)
	st.Problems = append(st.Problems, w.cold.losses(slices.Concat(st.Volumes, trash))...)
	st.Problems = append(st.Problems, gatewayProblems(s.id, st.Gateways)...)
	locked, err := s.revertProblems(ctx, st.Volumes)
	if err != nil {
		return nil, err
	}
	st.Problems = append(st.Problems, locked...)
	late, err := s.overdue(ctx, time.Now())
	if err != nil {
		return nil, err
	}
	st.Problems = append(st.Problems, late...)
	st.Problems = append(st.Problems, backupProblems(st.Volumes)...)
	if st.FileSystems, err = s.fileSystems(ctx, st.Volumes); err != nil {
		return nil, err
	}
	st.Problems = append(st.Problems, filesProblems(st.FileSystems)...)
	expended, err := s.expendProblems(ctx, st.Nodes, &w.cold)
	if err != nil {
		return nil, err
	}
	st.Problems = append(st.Problems, expended...)
	closed, err := s.iscsiProblems(ctx)
	if err != nil {
		return nil, err
	}
	st.Problems = append(st.Problems, closed...)
	st.Problems = addProblems(append(st.Problems, s.clients()...), s.clientsElsewhere(ctx, gateways))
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

// gatewayProblems reports a problem if this gateway (self) is not registered, or if gateways cannot reach
// each other because they are registered at the same address. For example, gateways on several machines are
// all registered with a loopback address if none of them was given an address to advertise.
func gatewayProblems(self string, gateways []*api.Gateway) (out []*api.Problem) {
	if !slices.ContainsFunc(gateways, func(g *api.Gateway) bool { return g.Id == self }) {
		out = append(out, &api.Problem{Severity: api.SeverityError,
			What:   fmt.Sprintf("gateway %s has no lease from etcd: no volume can be opened here", self),
			Remedy: "it registers again within seconds; if not, check its log and its connection to etcd"})
	}
	at := map[string]string{}
	for _, g := range gateways {
		if other, taken := at[g.ApiAddr]; taken {
			out = append(out, &api.Problem{Severity: api.SeverityError,
				What: fmt.Sprintf("gateways %s and %s are both registered at %s: volumes and iSCSI reservations cannot move between them",
					other, g.Id, g.ApiAddr),
				Remedy: "start each with an --api or --advertise of its own that the others can reach"})
		}
		at[g.ApiAddr] = g.Id
	}
	return out
}

// nodeProblems reports nodes that are down, and disks that failed. A node that is down causes only
// a warning if no group has a replica there any more.
func nodeProblems(nodes []*api.Node, groups []meta.GroupMeta) (out []*api.Problem) {
	holds := map[uint32]bool{}
	for _, g := range groups {
		for _, r := range g.Replicas {
			holds[uint32(r.Node)] = true
		}
	}
	if len(nodes) == 0 {
		out = append(out, &api.Problem{Severity: api.SeverityError, What: "there is no storage node",
			Remedy: "start one with `firn node`"})
	}
	for _, n := range nodes {
		if !n.Alive && len(groups) > 0 && !holds[n.Id] {
			out = append(out, &api.Problem{Severity: api.SeverityWarning,
				What:   fmt.Sprintf("node %d at %s is down, and no group has a replica there", n.Id, n.Addr),
				Remedy: fmt.Sprintf("no data are missing; start it again if you need its space, or forget it with `firn node rm %d`", n.Id)})
		} else if !n.Alive {
			out = append(out, &api.Problem{Severity: api.SeverityError,
				What:   fmt.Sprintf("node %d at %s is down", n.Id, n.Addr),
				Remedy: "start it again with the same --id and --disk; it catches up by itself. If its disks are lost, start it with the same --id and empty ones, see docs/reference/repair.md"})
		}
		for _, d := range n.Disks {
			if d.Failed {
				what := fmt.Sprintf("disk %s of node %d has failed", d.Id, n.Id)
				if d.State == wire.DiskFailed.String() {
					what += ": " + d.Reason
				}
				out = append(out, &api.Problem{Severity: api.SeverityError, What: what,
					Remedy: "do what it says, or replace it; a disk that failed a sync is not used again"})
			}
		}
	}
	return out
}
