package control

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/job"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/tier/backup"
)

// CloneSnapshot implements clusterpb.SnapshotsServer.
func (a snapshotAPI) CloneSnapshot(ctx context.Context, r *api.CloneSnapshotRequest) (*api.Volume, error) {
	var v meta.VolumeMeta
	for again := false; ; again = true {
		of, err := a.origin(ctx, r.Name)
		if err == nil {
			v, err = a.catalog.CreateVolume(ctx, meta.NewVolume{ID: newVolumeID(ctx), Name: r.Volume,
				SizeBytes: r.SizeBytes, Replicas: int(r.Replicas), CloneOf: of.byID()})
		}
		// A standby may just have applied its next backup.
		if again || !of.volume.IsStandby() || !errors.Is(err, block.NotFound) {
			return a.one(ctx)(v, err)
		}
	}
}

// byID returns a full name of the snapshot that no rename and no other snapshot can take over (O4).
func (n namedSnapshot) byID() string { return n.volume.ID.String() + "@" + n.ID.String() }

// origin returns the snapshot that a clone is to be made from, and has checked that it can be read. name is that of
// a snapshot or a template.
func (a snapshotAPI) origin(ctx context.Context, name string) (of namedSnapshot, err error) {
	if _, _, snapshot := meta.CutSnapshotName(name); !snapshot {
		v, err := meta.FindVolume(ctx, a.store, name)
		if err == nil && v.IsStandby() {
			return a.origin(ctx, name+"@"+meta.StandbySnapshot)
		}
		if err == nil {
			return a.templateSnapshot(ctx, v.ID)
		}
		if !meta.IsSnapshot(name) || !errors.Is(err, block.NotFound) {
			return of, err
		}
	}
	if of.volume, of.Snapshot, err = meta.FindSnapshot(ctx, a.store, name); err != nil {
		return of, err
	}
	return of, a.readable(ctx, of.volume, of.Snapshot)
}

// readableTime is how long the groups of a snapshot have to say that they keep it. It is longer than an election.
const readableTime = 15 * time.Second

// errDropped is wrapped by the error about a snapshot that the catalog lists, and its groups have dropped.
var errDropped = errors.New("its data is gone, perhaps because it was removed before etcd was restored")

// readable returns an error unless a snapshot can be read (O5).
func (s *Server) readable(ctx context.Context, v meta.VolumeMeta, one meta.Snapshot) error {
	ancestors, err := meta.Ancestors(ctx, s.store, v)
	if err != nil {
		return err
	}
	var lost []cluster.Range
	nodes, err := meta.ListNodes(ctx, s.store)
	if slices.ContainsFunc(nodes, func(n meta.NodeMeta) bool { return n.Store != (block.StoreID{}) }) {
		var r capacityView
		r, err = s.capacity(ctx)
		lost = r.lostOf(append(slices.Clone(ancestors), v))
	}
	if err != nil {
		return err
	}
	asking, cancel := context.WithTimeout(ctx, readableTime)
	defer cancel()
	client, name := s.catalog.client.For(one.ID), one.Geometry(v).Name
	_, err = loop.Await(asking, client.Loop(), func(done func(struct{}, error)) {
		client.StartCheckSnapshot(asking, v, one, ancestors, lost, func(err error) { done(struct{}{}, err) })
	}, nil)
	switch {
	case err == nil || ctx.Err() != nil:
		return err
	case asking.Err() != nil:
		return block.Errorf(block.Unavailable, "%s cannot be read now, since its groups do not answer: `firn health` says why",
			name)
	case errors.Is(err, block.NotFound):
		return block.Wrap(block.NotFound, errDropped, "%s cannot be read; `firn snapshot rm %s` takes it off the list",
			name, name)
	}
	return block.Wrap(block.KindOf(err), err, "%s cannot be read", name)
}

// clonesOf returns the names of those clones of a volume that were made from its snapshot s.
func clonesOf(s meta.Snapshot, clones []meta.VolumeMeta) (names []string) {
	for _, c := range clones {
		if c.Parent.Generation == s.Generation {
			names = append(names, c.Name)
		}
	}
	return names
}

// parentOf returns the full name of a clone's parent.
func (s *Server) parentOf(ctx context.Context, v meta.VolumeMeta) (string, error) {
	of, err := meta.GetVolume(ctx, s.store, v.Parent.Volume)
	if err != nil {
		return "", err
	}
	snapshots, err := meta.GetSnapshots(ctx, s.store, of.ID)
	return parentsAmong([]meta.VolumeMeta{v, of}, []meta.SnapshotsMeta{snapshots}).name(v.Parent), err
}

// parentNames has the volumes that clones come from. A restored etcd may briefly lack their names.
type parentNames map[block.VolumeID]*parentVolume

type parentVolume struct {
	name      string
	snapshots []meta.Snapshot
}

func parentsAmong(volumes []meta.VolumeMeta, snapshots []meta.SnapshotsMeta) parentNames {
	names := parentNames{}
	for i := range volumes {
		if p := volumes[i].Parent; p != nil && names[p.Volume] == nil {
			names[p.Volume] = &parentVolume{name: p.Volume.String()}
		}
	}
	for i := range volumes {
		if p := names[volumes[i].ID]; p != nil {
			p.name = volumes[i].Name
		}
	}
	for _, of := range snapshots {
		if p := names[of.Volume]; p != nil {
			p.snapshots = of.Snapshots
		}
	}
	return names
}

// name returns the full name of a clone's parent, or "" for nil.
func (n parentNames) name(p *meta.ParentMeta) string {
	if p == nil {
		return ""
	}
	return n[p.Volume].name + "@" + n.snapshot(p)
}

func (n parentNames) snapshot(p *meta.ParentMeta) string {
	for _, one := range slices.Backward(n[p.Volume].snapshots) {
		if one.Generation == p.Generation {
			return one.Name
		}
	}
	return fmt.Sprint(p.Generation)
}

const (
	// flattenTime is roughly how long one FlattenVolume takes.
	flattenTime = time.Second
	// flattenLimit is the timeout of a FlattenVolume that is passed on to another gateway. It is long
	// because the last call of a flatten scans the whole volume.
	flattenLimit = time.Minute
	// dropTime is how long one FlattenVolume waits at most for the groups to drop removed snapshots, which a new
	// coordinator delays. It looks once in dropPause.
	dropTime  = 20 * time.Second
	dropPause = 100 * time.Millisecond
)

// FlattenVolume implements clusterpb.SnapshotsServer.
func (a snapshotAPI) FlattenVolume(ctx context.Context,
	r *api.FlattenVolumeRequest) (*api.FlattenVolumeResponse, error) {
	v, err := a.catalog.meant(ctx, r.Name, r.Id)
	switch {
	case err != nil:
		return nil, err
	case v.Restoring():
	case v.Parent == nil && r.From == 0:
		return nil, block.Errorf(block.Invalid, "volume %q is no clone: it needs no other volume", v.Name)
	case v.Parent == nil: // another call has just finished flattening the volume
		return &api.FlattenVolumeResponse{Next: v.SizeBytes, Size: v.SizeBytes, Id: v.ID.String()}, nil
	default:
		if _, err := meta.PlanFlatten(ctx, a.store, v.ID, ofBackup); err != nil {
			return nil, err
		}
	}
	f := ownerCall{volumes: []block.VolumeID{v.ID}, method: api.Snapshots_FlattenVolume_FullMethodName, request: r,
		limit: flattenLimit, passedOn: r.PassedOn}
	r.PassedOn, r.Name, r.Id = true, v.Name, v.ID.String()
	return atOwner(ctx, a.Server, f, func() (*api.FlattenVolumeResponse, error) { return a.flattenHere(ctx, v, r) })
}

// flattenHere takes one step of flattening a clone, which it attaches to this gateway.
func (a snapshotAPI) flattenHere(ctx context.Context, v meta.VolumeMeta,
	r *api.FlattenVolumeRequest) (*api.FlattenVolumeResponse, error) {
	if v.Restoring() {
		return a.fillHere(ctx, v, r.From)
	}
	h, err := a.open(ctx, v.ID, gateway.Use{})
	if err != nil {
		return nil, err
	}
	defer h.Release()
	if r.From <= 0 {
		if err := a.spaceToFlatten(ctx, v); err != nil {
			return nil, err
		}
	}
	client := a.catalog.client.For(v.ID)
	step := cluster.Flatten{From: r.From, End: v.Parent.SizeBytes, Lasts: flattenTime, Rewrite: h.Volume.RewriteAsync}
	if above, err := meta.Ancestors(ctx, a.store, v); err != nil {
		return nil, err
	} else if above[len(above)-1].Source != nil { // the map of a backup counts zeros as data
		step.Rewrite = h.Volume.FillAsync
	}
	got, err := loop.Await(ctx, client.Loop(),
		func(done func(cluster.Flattened, error)) { client.StartFlatten(ctx, v.ID, step, done) }, nil)
	out := &api.FlattenVolumeResponse{Size: step.End, Id: v.ID.String(), Next: got.Next, Copied: got.CopiedBytes}
	if err != nil || out.Next < step.End {
		return out, err
	}
	if err := meta.KeepClosed(ctx, a.store, v.ID); err != nil {
		return out, err
	}
	if out.Removed, err = a.removeBackupSnapshots(ctx, v); err != nil {
		return out, err
	}
	// A step that has something to report does not fail for the wait, and leaves most of it to the next one.
	last, limit := step.End-1, dropTime
	reports := r.From < last || len(out.Removed) > 0
	if reports {
		limit = flattenTime
	}
	switch err := a.awaitDrops(ctx, v, limit); {
	case errors.Is(err, block.Busy), errors.Is(err, block.Unavailable) && reports: // Busy: a backup may have begun
		out.Next = last
		return out, nil
	case err != nil:
		return out, err
	}
	_, err = loop.Await(ctx, client.Loop(), func(done func(meta.VolumeMeta, error)) {
		client.StartSettings(ctx, v.ID, cluster.Settings{Flat: true}, done)
	}, nil)
	return out, err
}

// awaitDrops waits until the groups of a clone have dropped its removed snapshots. It fails like meta.CheckFlat.
func (s *Server) awaitDrops(ctx context.Context, v meta.VolumeMeta, limit time.Duration) error {
	for began := time.Now(); ; {
		err := meta.CheckFlat(ctx, s.store, v.ID, v.Generation)
		if !errors.Is(err, block.Unavailable) || time.Since(began) >= limit || backup.Pause(ctx, dropPause) != nil {
			return err
		}
	}
}

// spaceToFlatten returns an error of kind NoSpace unless the quota and the disks have room for what a
// clone, which is attached here, still inherits.
func (s *Server) spaceToFlatten(ctx context.Context, v meta.VolumeMeta) error {
	client := s.catalog.client.For(v.ID)
	cost, err := loop.Await(ctx, client.Loop(),
		func(done func(cluster.Cost, error)) { client.StartFlattenCost(ctx, v.ID, done) }, nil)
	if err != nil {
		return err
	}
	room, err := s.capacity(ctx)
	if err != nil {
		return err
	}
	return room.admits(v, "the flatten", cost)
}

// removeBackupSnapshots removes the snapshots that backups have left on a clone whose tie is about to end, and
// returns their names. It fails with Busy while a backup may need one.
func (a snapshotAPI) removeBackupSnapshots(ctx context.Context, v meta.VolumeMeta) (names []string, err error) {
	spares, err := meta.PlanFlatten(ctx, a.store, v.ID, ofBackup)
	if err != nil || len(spares) == 0 {
		return nil, err
	}
	backups, err := meta.GetBackups(ctx, a.store, v.ID)
	if err != nil {
		return nil, err
	}
	byPolicy, err := a.policyRuns(ctx, v.ID)
	if err != nil {
		return nil, err
	}
	var all []namedSnapshot
	for _, one := range spares {
		all = append(all, namedSnapshot{v, one})
	}
	running := slices.ContainsFunc(backups.Stores, func(b meta.Backup) bool { return b.At(time.Now()).Heard != 0 })
	if running = running || byPolicy; !running {
		err = a.removeSnapshots(ctx, all, false)
	}
	if running || errors.Is(err, block.Busy) {
		return nil, block.Errorf(block.Busy,
			"all data of volume %q is copied, but a backup is using its snapshot: repeat the command when that is done", v.Name)
	}
	if err != nil {
		return nil, err
	}
	for _, one := range spares {
		names = append(names, one.Geometry(v).Name)
	}
	return names, nil
}

// outlastingBackups makes a flatten that has begun wait for a backup of its volume, and not fail.
func (s *Server) outlastingBackups(flatten job.Step) job.Step {
	return func(ctx context.Context, j *job.Job) (bool, error) {
		ran := s.backupMayRun(ctx, j.Volume)
		done, err := flatten(ctx, j)
		if !j.First && errors.Is(err, block.Busy) && (ran || s.backupMayRun(ctx, j.Volume)) {
			err = job.Retry(block.Errorf(block.Unavailable, "a backup of volume %q must end first", j.Name))
		}
		return done, err
	}
}

// backupMayRun is false only if the catalog says that no job and no policy is backing up a volume.
func (s *Server) backupMayRun(ctx context.Context, volume block.VolumeID) bool {
	j, noJobs := s.runningJob(ctx, volume, api.JobBackup)
	byPolicy, noPolicy := s.policyRuns(ctx, volume)
	return j != nil || byPolicy || noJobs != nil || noPolicy != nil
}

// checkNotFlattening refuses a snapshot or a schedule while a job flattens the volume, which could then never end.
func (s *Server) checkNotFlattening(ctx context.Context, v meta.VolumeMeta) error {
	if v.Parent == nil {
		return nil
	}
	j, err := s.runningJob(ctx, v.ID, api.JobFlatten)
	if j == nil {
		return err
	}
	return block.Errorf(block.Busy,
		"volume %q is being flattened, and a snapshot would tie it to its parent again: wait with `firn job wait %.8s`, or stop that with `firn job cancel %.8s`",
		v.Name, j.ID, j.ID)
}
