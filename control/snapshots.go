package control

import (
	"cmp"
	"context"
	"errors"
	"path"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/permit"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// snapshotAPI implements the API for snapshots.
type snapshotAPI struct {
	api.UnimplementedSnapshotsServer
	*Server
}

func presentSnapshot(v meta.VolumeMeta, s meta.Snapshot) *api.Snapshot {
	return &api.Snapshot{Volume: v.Name, Name: s.Name, Id: s.ID.String(), SizeBytes: s.SizeBytes,
		Created: s.Created, State: string(s.State), Expendable: s.Expendable, Store: s.Store}
}

// CreateSnapshot implements clusterpb.SnapshotsServer.
func (a snapshotAPI) CreateSnapshot(ctx context.Context,
	r *api.CreateSnapshotRequest) (*api.Snapshot, error) {
	all, err := a.CreateSnapshots(ctx, &api.CreateSnapshotsRequest{Names: []string{r.Name}, PassedOn: r.PassedOn,
		Due: r.Due, Expendable: r.Expendable, Store: r.Store})
	if err != nil {
		return nil, err
	}
	return all.Snapshots[0], nil
}

// CreateSnapshots implements clusterpb.SnapshotsServer.
func (a snapshotAPI) CreateSnapshots(ctx context.Context,
	r *api.CreateSnapshotsRequest) (*api.ListSnapshotsResponse, error) {
	if err := meta.CheckSetSize(len(r.Names)); err != nil {
		return nil, err
	}
	var wanted []namedSnapshot
	ids := append(slices.Clone(r.VolumeIds), make([]string, len(r.Names))...)[:len(r.Names)]
	for i, full := range r.Names {
		one, err := a.wanted(ctx, full, ids[i])
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(wanted, func(n namedSnapshot) bool { return n.volume.ID == one.volume.ID }) {
			return nil, block.Errorf(block.Invalid, "volume %q is named twice: name each volume once",
				one.volume.Name)
		}
		one.Due, one.Expendable = r.Due, r.Expendable
		if err := a.prepareForBackup(ctx, &one, r.Store); err != nil {
			return nil, err
		}
		if !ofBackup(one.Snapshot) { // a flatten removes those of backups
			if err := a.checkNotFlattening(ctx, one.volume); err != nil {
				return nil, err
			}
		}
		wanted, ids[i] = append(wanted, one), one.volume.ID.String()
	}
	f := ownerCall{method: api.Snapshots_CreateSnapshots_FullMethodName, request: r, limit: snapshotTime,
		passedOn: r.PassedOn}
	for _, one := range wanted {
		f.volumes = append(f.volumes, one.volume.ID)
	}
	r.PassedOn, r.VolumeIds = true, ids
	return atOwner(ctx, a.Server, f, func() (*api.ListSnapshotsResponse, error) {
		return a.takeSnapshots(ctx, slices.Clone(wanted))
	})
}

// takeSnapshots takes snapshots at one instant. Each call gives them new ids, since a set that has failed may
// have left the earlier ones in the catalog.
func (s *Server) takeSnapshots(ctx context.Context, wanted []namedSnapshot) (_ *api.ListSnapshotsResponse, err error) {
	for i := range wanted {
		wanted[i].ID, wanted[i].Created = block.NewUUID(), wanted[0].Created
	}
	if len(wanted) > 1 {
		err = s.takeSet(ctx, wanted)
	} else {
		wanted[0].Snapshot, err = s.takeSnapshot(ctx, wanted[0])
	}
	if err != nil {
		return nil, err
	}
	out := &api.ListSnapshotsResponse{}
	for _, one := range wanted {
		out.Snapshots = append(out.Snapshots, presentSnapshot(one.volume, one.Snapshot))
	}
	return out, nil
}

// wanted checks the name VOLUME@NAME, looks up the volume, and returns the snapshot that is to be taken.
// id is that of the volume, or empty.
func (s *Server) wanted(ctx context.Context, full, id string) (one namedSnapshot, err error) {
	volume, name, ok := meta.CutSnapshotName(full)
	if !ok {
		return one, block.Errorf(block.Invalid, "%.80q has no name for the snapshot: write %s@NAME", full, full)
	}
	if volume == "" {
		return one, noVolumeName(full)
	}
	if err := meta.CheckSnapshotName(name); err != nil {
		return one, err
	}
	one.volume, err = s.catalog.meant(ctx, volume, id)
	one.Snapshot = meta.Snapshot{Name: name, Created: time.Now().Unix()}
	return one, err
}

func noVolumeName(full string) error {
	return block.Errorf(block.Invalid, "%.80q does not name the volume: write VOLUME%s", full, full)
}

// snapshotTime limits how long another gateway may take for a snapshot. The volume's groups may have to elect
// leaders first.
const snapshotTime = 20 * time.Second

// takeSnapshot takes a snapshot through the volume's attachment to this gateway. It attaches the
// volume if necessary.
func (s *Server) takeSnapshot(ctx context.Context, one namedSnapshot) (meta.Snapshot, error) {
	h, err := s.open(ctx, one.volume.ID, gateway.Use{})
	if err != nil {
		return one.Snapshot, err
	}
	defer h.Release()
	client := s.catalog.client.For(one.volume.ID)
	return loop.Await(ctx, client.Loop(), func(done func(meta.Snapshot, error)) {
		client.StartSnapshot(ctx, one.volume.ID, one.Snapshot, done)
	}, nil)
}

// registered returns the running gateway with that id. The error has kind Unavailable if there is none.
func (s *Server) registered(ctx context.Context, id string) (meta.GatewayMeta, error) {
	all, err := meta.ListGateways(ctx, s.store)
	if i := slices.IndexFunc(all, func(g meta.GatewayMeta) bool { return g.ID == id }); i >= 0 {
		return all[i], nil
	}
	return meta.GatewayMeta{}, cmp.Or(err, block.Errorf(block.Unavailable, "gateway %q is not registered", id))
}

// ListSnapshots implements clusterpb.SnapshotsServer.
func (a snapshotAPI) ListSnapshots(ctx context.Context,
	r *api.ListSnapshotsRequest) (*api.ListSnapshotsResponse, error) {
	var volumes []meta.VolumeMeta
	var err error
	if r.Volume != "" {
		var v meta.VolumeMeta
		v, err = a.catalog.find(ctx, r.Volume)
		volumes = append(volumes, v)
	} else {
		volumes, err = meta.ListVolumes(ctx, a.store)
	}
	if err != nil {
		return nil, err
	}
	of := map[block.VolumeID]meta.SnapshotsMeta{}
	if r.Volume != "" {
		of[volumes[0].ID], err = meta.GetSnapshots(ctx, a.store, volumes[0].ID)
	} else {
		var all []meta.SnapshotsMeta
		all, err = meta.ListSnapshots(ctx, a.store)
		for _, s := range all {
			of[s.Volume] = s
		}
	}
	out := &api.ListSnapshotsResponse{}
	if err != nil {
		return nil, err
	}
	all, err := meta.ListVolumes(ctx, a.store)
	for _, v := range permit.Visible(ctx, volumes) {
		clones := meta.Clones(all, v.ID)
		snapshots := of[v.ID]
		if err := a.nameStores(ctx, &snapshots); err != nil {
			return nil, err
		}
		for _, s := range snapshots.Listed() {
			shown := presentSnapshot(v, s)
			shown.Clones = clonesOf(s, clones)
			out.Snapshots = append(out.Snapshots, shown)
		}
	}
	if err == nil {
		out.Snapshots, out.NextPageToken, err = pageOf(r, out.Snapshots, (*api.Snapshot).GetId)
	}
	return out, err
}

// namedSnapshot is a snapshot with its volume.
type namedSnapshot struct {
	volume meta.VolumeMeta
	meta.Snapshot
}

// matching returns the snapshots that match VOLUME@NAME. NAME may contain wildcards.
func (s *Server) matching(ctx context.Context, name string) ([]namedSnapshot, error) {
	volume, pattern, ok := meta.CutSnapshotName(name)
	if !ok && meta.IsSnapshot(name) {
		v, one, err := meta.SnapshotByID(ctx, s.store, name)
		return []namedSnapshot{{v, one}}, err
	}
	if !ok {
		return nil, block.Errorf(block.Invalid,
			"%.80q is not a snapshot: write VOLUME@NAME; `firn volume rm` removes volumes", name)
	}
	if volume == "" {
		return nil, noVolumeName(name)
	}
	v, err := s.catalog.find(ctx, volume)
	if err != nil {
		return nil, err
	}
	all, err := meta.GetSnapshots(ctx, s.store, v.ID)
	var out []namedSnapshot
	for _, one := range all.Snapshots {
		fits, bad := path.Match(strings.ToLower(pattern), strings.ToLower(one.Name))
		if bad != nil {
			return nil, block.Errorf(block.Invalid, "%.80q: use * and ? as wildcards", name)
		}
		if (fits || strings.EqualFold(pattern, one.ID.String())) && !one.Removed() {
			out = append(out, namedSnapshot{v, one})
		}
	}
	if err == nil && len(out) == 0 {
		err = block.Errorf(block.NotFound, "volume %q has no snapshot %.80q; `firn snapshot ls %s` lists them",
			v.Name, pattern, v.Name)
	}
	return out, err
}

// removable returns the snapshots that the names match, or an error if the catalog says that one is needed.
func (s *Server) removable(ctx context.Context, names []string) ([]namedSnapshot, error) {
	var doomed []namedSnapshot
	for _, name := range names {
		var found []namedSnapshot
		var err error
		if _, notID := block.ParseUUID(name); notID == nil && len(doomed) > 0 {
			// A UUID alone needs a search of all volumes. Most often it belongs to the previous one.
			found, _ = s.matching(ctx, doomed[len(doomed)-1].volume.ID.String()+"@"+name)
		}
		if len(found) == 0 {
			found, err = s.matching(ctx, name)
		}
		if err != nil {
			return nil, err
		}
		for _, one := range found {
			if !slices.ContainsFunc(doomed, func(n namedSnapshot) bool { return n.ID == one.ID }) {
				doomed = append(doomed, one)
			}
		}
	}
	return doomed, s.checkUnneeded(ctx, doomed)
}

// checkUnneeded returns an error of kind Busy if a revert needs one of the snapshots, or if one is a LUN.
func (s *Server) checkUnneeded(ctx context.Context, doomed []namedSnapshot) error {
	for _, one := range doomed {
		if err := one.volume.CheckNoRevertNeeds(one.Snapshot); err != nil {
			return err
		}
		if err := meta.CheckNoSnapshotLUN(ctx, s.store, one.volume.ID, one.Snapshot); err != nil {
			return err
		}
	}
	return nil
}

// RemoveSnapshots implements clusterpb.SnapshotsServer.
func (a snapshotAPI) RemoveSnapshots(ctx context.Context,
	r *api.RemoveSnapshotsRequest) (*api.ListSnapshotsResponse, error) {
	doomed, err := a.removable(ctx, r.Names)
	if err != nil {
		return nil, err
	}
	volumes, err := meta.ListVolumes(ctx, a.store)
	if err != nil {
		return nil, err
	}
	if err := a.removeSnapshots(ctx, doomed, r.Force); err != nil {
		return nil, err
	}
	out := &api.ListSnapshotsResponse{}
	for _, one := range doomed {
		one.State = meta.SnapshotRemoving
		shown := presentSnapshot(one.volume, one.Snapshot)
		shown.Clones = clonesOf(one.Snapshot, meta.Clones(volumes, one.volume.ID))
		out.Snapshots = append(out.Snapshots, shown)
	}
	return out, nil
}

// removeSnapshots removes snapshots by their ids, unless any of them is in use. force cuts clients off.
func (s *Server) removeSnapshots(ctx context.Context, doomed []namedSnapshot, force bool) error {
	if err := s.checkUnneeded(ctx, doomed); err != nil {
		return err
	}
	var ids []block.VolumeID
	for _, one := range doomed {
		ids = append(ids, one.ID)
	}
	for some := range slices.Chunk(doomed, removalsPerHold) {
		err := s.withoutClients(ctx, ids, force, "use --force", func(ctx context.Context) error {
			for _, one := range some {
				err := meta.RemoveSnapshot(ctx, s.store, one.volume.ID, one.ID)
				if err != nil && !errors.Is(err, block.NotFound) {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
		ids = ids[len(some):]
	}
	return nil
}
