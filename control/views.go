package control

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/permit"
	"firn.io/firn/gateway/targets"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

const (
	maxSummaryProblems           = 100
	defaultViewPage, maxViewPage = 50, 500
)

// viewsAPI implements api.ViewsServer.
type viewsAPI struct {
	api.UnimplementedViewsServer
	*Server
}

// Summary implements api.ViewsServer.
func (a viewsAPI) Summary(ctx context.Context, _ *api.SummaryRequest) (*api.ClusterSummary, error) {
	c, err := a.survey(ctx)
	if err != nil {
		return nil, err
	}
	st := proto.CloneOf(c.status)
	out := &api.ClusterSummary{Status: st, Totals: totalsOf(permit.Visible(ctx, slices.Clone(c.volumes))),
		Advice: a.accessAdvice()}
	slices.SortStableFunc(st.Problems, func(a, b *api.Problem) int { return cmp.Compare(a.Severity, b.Severity) })
	if more := len(st.Problems) - maxSummaryProblems; more > 0 {
		st.Problems, out.MoreProblems = st.Problems[:maxSummaryProblems], uint32(more)
	}
	for _, f := range api.FreeByReplicas(st.Nodes, c.volumes...) {
		out.Room = append(out.Room, &api.RoomForReplicas{Replicas: uint32(f.Replicas), Bytes: f.Bytes})
	}
	for _, n := range st.Nodes {
		for _, d := range n.Disks {
			t := a.growth.trend(d)
			t.WriteNanoseconds, t.ReadNanoseconds = c.latency[d.Id].means()
			if t.FullInSeconds != nil && (out.FullInSeconds == nil || *t.FullInSeconds < *out.FullInSeconds) {
				out.FullInSeconds = t.FullInSeconds
			}
			out.Disks = append(out.Disks, t)
		}
	}
	return out, nil
}

func totalsOf(volumes []*api.Volume) *api.VolumeTotals {
	t := &api.VolumeTotals{Volumes: uint32(len(volumes)), UsedBytes: usedBy(volumes)}
	for _, v := range volumes {
		t.SizeBytes, t.Snapshots = t.SizeBytes+v.SizeBytes, t.Snapshots+v.Snapshots
		if v.AttachedTo != "" {
			t.Attached++
		}
		if hasBackup(v) {
			t.BackedUp++
		}
	}
	return t
}

func hasBackup(v *api.Volume) bool {
	return slices.ContainsFunc(v.Backups, func(b *api.VolumeBackup) bool { return b.Taken != 0 && b.Lost == "" })
}

var volumeFilters = map[string]func(*api.Volume) bool{
	"attached":      func(v *api.Volume) bool { return v.AttachedTo != "" },
	"detached":      func(v *api.Volume) bool { return v.AttachedTo == "" },
	"clones":        func(v *api.Volume) bool { return v.Parent != "" },
	"templates":     (*api.Volume).GetTemplate,
	"standbys":      func(v *api.Volume) bool { return v.Standby != nil },
	"backed_up":     hasBackup,
	"not_backed_up": func(v *api.Volume) bool { return !hasBackup(v) },
	"scheduled": func(v *api.Volume) bool {
		return v.BackupPolicy != nil || cmp.Or(v.Schedule, noSchedule) != noSchedule
	},
}

// FindVolumes implements api.ViewsServer.
func (a viewsAPI) FindVolumes(ctx context.Context, r *api.FindVolumesRequest) (*api.FindVolumesResponse, error) {
	passes := volumeFilters[r.Only]
	if passes == nil && r.Only != "" {
		return nil, block.Errorf(block.Invalid, "only %.80q: give one of %s", r.Only,
			strings.Join(slices.Sorted(maps.Keys(volumeFilters)), ", "))
	}
	c, err := a.survey(ctx)
	if err != nil {
		return nil, err
	}
	sorted := c.orders[cmp.Or(r.Order, "name")]
	if sorted == nil {
		return nil, block.Errorf(block.Invalid, "order %.80q: give name, size or used", r.Order)
	}
	found := permit.Visible(ctx, slices.Clone(sorted()))
	out := &api.FindVolumesResponse{Total: uint32(len(found)), Partial: c.status.Partial}
	text := strings.ToLower(strings.TrimSpace(r.Search))
	found = slices.DeleteFunc(found, func(v *api.Volume) bool {
		return passes != nil && !passes(v) || text != "" && v.Id != text &&
			!strings.Contains(strings.ToLower(v.Name), text) && !strings.EqualFold(v.AttachedTo, text)
	})
	out.Found = uint32(len(found))
	found, out.NextPageToken, err = sortedPage(r, found)
	for _, v := range found {
		out.Volumes = append(out.Volumes, proto.CloneOf(v)) // the door may mask it
	}
	return out, err
}

// offsetTokenPrefix comes before the number of items that earlier pages had.
const offsetTokenPrefix = "from:"

// sortedPage is like pageOf, but keeps the order of all.
func sortedPage[T any](r pageRequest, all []T) (items []T, next string, err error) {
	number, ok := strings.CutPrefix(cmp.Or(r.GetPageToken(), offsetTokenPrefix+"0"), offsetTokenPrefix)
	from, err := strconv.ParseUint(number, 10, 31)
	if !ok || err != nil {
		return nil, "", badPageToken(r.GetPageToken())
	}
	items = all[min(int(from), len(all)):]
	if size := int(min(cmp.Or(r.GetPageSize(), defaultViewPage), maxViewPage)); len(items) > size {
		return items[:size], offsetTokenPrefix + strconv.Itoa(int(from)+size), nil
	}
	return items, "", nil
}

// InspectVolume implements api.ViewsServer.
func (a viewsAPI) InspectVolume(ctx context.Context, r *api.VolumeViewRequest) (*api.VolumeDetails, error) {
	v, c, shown, err := a.surveyed(ctx, r.Name)
	if err != nil {
		return nil, err
	}
	snapshots, err := meta.GetSnapshots(ctx, a.store, v.ID)
	if err != nil {
		return nil, err
	}
	out := &api.VolumeDetails{Volume: proto.CloneOf(shown), Tiered: api.Tiered(c.status.Nodes)}
	for _, s := range snapshots.Listed() {
		out.Snapshots = append(out.Snapshots, presentSnapshot(v, s))
	}
	out.Family, out.MoreRelatives = c.family.of(ctx, shown.Id)
	if owner := cmp.Or(shown.AttachedTo, a.id); owner == a.id {
		out.Users = a.gate.Users(v.ID)
	} else {
		out.Users = a.others.Users(ctx, owner, v.ID)
	}
	out.Attach, err = a.attachPoints(ctx, v, shown.Closed, c.status.Gateways)
	return out, err
}

// surveyed finds a volume in the catalog, and in a survey.
func (s *Server) surveyed(ctx context.Context, name string) (meta.VolumeMeta, *clusterSurvey, *api.Volume, error) {
	v, err := s.catalog.find(ctx, name)
	if err != nil {
		return v, nil, nil, err
	}
	c, err := s.survey(ctx)
	if err != nil {
		return v, nil, nil, err
	}
	if c.status.Partial {
		return v, nil, nil, block.Errorf(block.Unavailable, "etcd does not answer in time: see `firn health`")
	}
	id := v.ID.String()
	i := slices.IndexFunc(c.volumes, func(o *api.Volume) bool { return o.Id == id })
	if i < 0 {
		return v, nil, nil, block.Errorf(block.NotFound, "volume %.80q was removed: see `firn trash ls`", name)
	}
	return v, c, c.volumes[i], nil
}

// NBDNeeds says whether NBD clients must use TLS, and whether TLS needs a certificate of theirs.
type NBDNeeds struct{ TLS, Certificate bool }

func (s *Server) attachPoints(ctx context.Context, v meta.VolumeMeta, closed bool,
	gateways []*api.Gateway) (*api.AttachPoints, error) {
	out := &api.AttachPoints{NbdAddr: s.nbdAddr, NbdTls: s.nbdNeeds.TLS,
		NbdClientCertificate: s.nbdNeeds.TLS && s.nbdNeeds.Certificate}
	for _, g := range gateways {
		if g.IscsiAddr != "" {
			out.IscsiPortals = append(out.IscsiPortals, g.IscsiAddr)
		}
	}
	c, err := meta.LoadISCSI(ctx, s.store)
	if err != nil {
		return nil, err
	}
	if _, used := c.Uses[v.ID]; !used && !closed && s.targets.Automatic() {
		out.IscsiTargets = []*api.AttachTarget{{Name: targets.AutomaticName(v.Name)}}
	}
	if who, _ := authz.From(ctx); !s.guard.Allows(who, authz.Monitor, authz.Volume{}) {
		return out, nil
	}
	for _, name := range c.Uses[v.ID] {
		t := cmp.Or(c.Targets[name], &meta.ISCSITarget{})
		for _, l := range t.LUNs {
			if l.Volume == v.ID {
				out.IscsiTargets = append(out.IscsiTargets,
					&api.AttachTarget{Name: name, Lun: uint32(l.Number), Chap: t.CHAP})
			}
		}
	}
	return out, nil
}
