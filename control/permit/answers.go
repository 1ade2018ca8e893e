package permit

import (
	"context"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
)

// Visible returns the items that the caller may see. A handler calls it before it cuts a page out. It does not change
// the list, which other callers may share, but it may return it.
func Visible[T any](ctx context.Context, items []T) []T {
	if v, called := ctx.Value(viewKey{}).(*view); called {
		return visible(v, items)
	}
	return items
}

func visible[T any](v *view, items []T) []T {
	if v.monitors() {
		return items
	}
	all := v.seesAll()
	return slices.DeleteFunc(slices.Clone(items), func(item T) bool {
		if j, ok := any(item).(*api.Job); ok && j.Kind == api.JobDrain {
			return true
		}
		return !all && !v.shows(item)
	})
}

// shows reports whether the caller may see an item of a list. It may not see one of an unknown type.
func (v *view) shows(item any) bool {
	switch m := item.(type) {
	case meta.VolumeMeta:
		return v.guard.Allows(v.who, authz.See, subjectOf(&m))
	case *api.Volume:
		return v.sees(m.Name, m.Id)
	case *api.Relative:
		return v.guard.Allows(v.who, authz.See, authz.Volume{Name: m.Name, ID: asWritten(m.Id).ID})
	case *api.CacheVolume:
		return v.sees(m.Name, m.Id)
	case *api.VolumeActivity:
		return v.sees(m.Name, m.Id)
	case *api.FileSystem:
		return v.sees(m.Volume, m.VolumeId)
	case *api.Job:
		return v.guard.Allows(v.who, authz.See, v.ofJob(m.Volume, m.VolumeId))
	}
	return false
}

// narrow takes out of an answer what the caller may not see.
func (v *view) narrow(answer any) {
	if v.monitors() {
		return
	}
	switch m := answer.(type) {
	case *api.Volume:
		v.mask(&m.Parent)
	case *api.VolumePlan:
		v.narrow(m.Volume)
	case *api.ListVolumesResponse:
		m.Volumes = narrowed(v, m.Volumes)
	case *api.FindVolumesResponse:
		m.Volumes = narrowed(v, m.Volumes)
	case *api.VolumeDetails:
		v.narrow(m.Volume)
	case *api.ClusterSummary:
		v.narrow(m.Status)
		*m = api.ClusterSummary{Status: m.Status, Totals: m.Totals, Room: m.Room}
	case *api.ListSnapshotsResponse:
		for _, s := range m.Snapshots {
			for i := range s.Clones {
				v.mask(&s.Clones[i])
			}
		}
	case *api.Job:
		if m.Result != nil {
			m.Result.Volumes = narrowed(v, m.Result.Volumes)
		}
	case *api.ListJobsResponse:
		m.Jobs = narrowed(v, m.Jobs)
	case *api.CacheResponse:
		m.Volumes = visible(v, m.Volumes)
	case *api.ActivityResponse:
		for _, g := range m.GetGateways() {
			g.All, g.Volumes = nil, visible(v, g.Volumes)
		}
	case *api.ListNodesResponse:
		m.Nodes = capacities(m.Nodes)
	case *api.TierResponse:
		*m = api.TierResponse{Volumes: narrowed(v, m.Volumes), Parents: narrowed(v, m.Parents),
			Nodes: capacities(m.Nodes), Problems: severities(m.Problems), LeftChunks: m.LeftChunks}
	case *api.StatusResponse:
		*m = api.StatusResponse{ClusterId: m.ClusterId, Version: m.Version, Gateway: m.Gateway, NbdAddr: m.NbdAddr,
			Partial: m.Partial, Gateways: m.Gateways, Nodes: capacities(m.Nodes), Problems: severities(m.Problems),
			Volumes: narrowed(v, m.Volumes), FileSystems: visible(v, m.FileSystems), Groups: m.Groups,
			DegradedGroups: m.DegradedGroups, DegradedGroupIds: m.DegradedGroupIds,
			StuckGroups: m.StuckGroups, StuckGroupIds: m.StuckGroupIds}
	}
}

func narrowed[T any](v *view, items []T) []T {
	items = visible(v, items)
	for _, item := range items {
		v.narrow(item)
	}
	return items
}

// mask replaces the name of a volume or snapshot that the caller may not see.
func (v *view) mask(name *string) {
	if *name != "" && !v.seesAll() && !v.sees(*name, "") {
		*name = meta.Hidden
	}
}

// capacities returns what imports and Kubernetes need to know of nodes: which are up, and how much room they have.
func capacities(nodes []*api.Node) (out []*api.Node) {
	for _, n := range nodes {
		one := &api.Node{Id: n.Id, Addr: meta.Hidden, Zone: n.Zone, Alive: n.Alive, Answered: n.Answered,
			Draining: n.Draining, Replicas: n.Replicas, GivenReplicas: n.GivenReplicas, Leaders: n.Leaders}
		for _, d := range n.Disks {
			one.Disks = append(one.Disks, &api.Disk{Id: d.Id, CapacityBytes: d.CapacityBytes, Failed: d.Failed,
				State: d.State, RoomBytes: d.RoomBytes, TakenBytes: d.TakenBytes, LiveBytes: d.LiveBytes,
				LogBytes: d.LogBytes, Draining: d.Draining})
		}
		out = append(out, one)
	}
	return out
}

// severities returns each kind of problem once, and without its text, which may name any volume.
func severities(problems []*api.Problem) (out []*api.Problem) {
	for _, p := range problems {
		if !slices.ContainsFunc(out,
			func(o *api.Problem) bool { return o.Code == p.Code && o.Severity == p.Severity }) {
			out = append(out, &api.Problem{Severity: p.Severity, Code: p.Code, What: "the cluster reports " + p.Code,
				Remedy: "ask an admin: the details need the role viewer for all volumes"})
		}
	}
	return out
}
