package control

import (
	"cmp"
	"context"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/control/job"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
)

const (
	// tendEvery is how often a gateway looks for scheduled snapshots that are due.
	tendEvery = 15 * time.Second
	// idleEvery is how often the owner of an idle volume renews meta.Tending.Idle. It is below the shortest period.
	idleEvery = 30 * time.Minute
)

// SetSchedule implements clusterpb.SnapshotsServer.
func (a snapshotAPI) SetSchedule(ctx context.Context,
	r *api.SetScheduleRequest) (*api.SetScheduleResponse, error) {
	schedule, err := meta.ParseSchedule(r.Schedule)
	if err != nil {
		return nil, err
	}
	set, err := a.catalog.find(ctx, r.Volume)
	if err == nil && len(schedule) > 0 {
		err = a.checkNotFlattening(ctx, set)
	}
	if err != nil {
		return nil, err
	}
	if err := meta.SetSchedule(ctx, a.store, set.ID, schedule, time.Now()); err != nil {
		return nil, err
	}
	out := &api.SetScheduleResponse{}
	return out, a.scheduled(ctx, meta.GetVolume, func(v meta.VolumeMeta, s meta.SnapshotsMeta,
		owner string) (err error) {
		if v.ID == set.ID && (owner == "" || owner == a.id) { // the first snapshots are due at once
			out.Problem, err = a.keepSchedule(ctx, v, s, owner != "", time.Now())
		}
		return err
	})
}

// tend takes and removes scheduled snapshots until ctx ends.
func (s *Server) tend(ctx context.Context) {
	tick := time.NewTicker(tendEvery)
	defer tick.Stop()
	for {
		select {
		case now := <-tick.C:
			if err := s.keepSchedules(ctx, now); err != nil && ctx.Err() == nil {
				s.log.Warn("cannot look for scheduled snapshots; trying again", "err", err)
			}
		case <-ctx.Done():
			return
		}
	}
}

// keepSchedules keeps the schedules of the volumes attached to this gateway. The running gateway whose id sorts
// first also keeps those of unattached volumes.
func (s *Server) keepSchedules(ctx context.Context, now time.Time) error {
	first, err := s.first(ctx)
	if err != nil {
		return err
	}
	var failed error // of one volume, which must not hold up the others
	err = s.scheduled(ctx, meta.GetVolume, func(v meta.VolumeMeta, all meta.SnapshotsMeta, owner string) error {
		if owner == s.id || owner == "" && first {
			failed = cmp.Or(failed, s.runSchedule(ctx, v, all, owner != "", now))
		}
		return nil
	})
	return cmp.Or(err, failed)
}

// runSchedule keeps a volume's schedule, as a job if snapshots are due. No snapshot waits for want of a job: the
// cluster may be too old, or have too many.
func (s *Server) runSchedule(ctx context.Context, v meta.VolumeMeta, all meta.SnapshotsMeta, owned bool,
	now time.Time) error {
	due, _, err := s.dueSnapshots(ctx, v, all, owned, now)
	if err == nil && len(due) > 0 && meta.Require(ctx, s.store, feature.Jobs) == nil {
		_, err := s.jobs.Start(ctx, meta.JobMeta{ID: block.FormatUUID(block.NewUUID()), Kind: api.JobSchedule,
			Volume: v.ID, Name: v.Name, Routine: true})
		if err == nil {
			return nil
		}
	}
	_, err = s.keepSchedule(ctx, v, all, owned, now)
	return err
}

// scheduleStep is the only step of a job that keeps a schedule. What is due follows from the volume's snapshots, so
// there is no cursor. A volume that another gateway has taken meanwhile is left to that one.
func (s *Server) scheduleStep(ctx context.Context, j *job.Job) (done bool, err error) {
	v, err := meta.GetVolume(ctx, s.store, j.Volume)
	if errors.Is(err, block.NotFound) || err == nil && !takesScheduled(v) {
		return true, nil
	}
	if err != nil {
		return false, err
	}
	all, err := meta.GetSnapshots(ctx, s.store, v.ID)
	if err != nil {
		return false, err
	}
	owner, err := s.ownerOf(ctx, v.ID)
	if err == nil && (owner == "" || owner == s.id) {
		_, err = s.keepSchedule(ctx, v, all, owner != "", time.Now())
	}
	return true, err
}

func takesScheduled(v meta.VolumeMeta) bool {
	return v.State == meta.Ready && v.Trash == nil && v.Revert == nil && !v.Restoring() && !v.IsStandby()
}

// dueSnapshots returns the snapshots to take now, and the new value of meta.Tending.Idle.
func (s *Server) dueSnapshots(ctx context.Context, v meta.VolumeMeta, all meta.SnapshotsMeta, owned bool,
	now time.Time) (due []meta.Snapshot, idleAt int64, err error) {
	due, idleAt = all.Due(v, owned, now), all.Tended.Idle
	if len(due) == 0 {
		return nil, idleAt, nil
	}
	// The volume may also have been attached here since the owners were listed.
	client, readable := s.catalog.client.For(v.ID), all.Readable()
	idle, err := loop.Await(ctx, client.Loop(),
		func(done func(bool, error)) { done(client.Idle(v.ID, readable), nil) }, nil)
	if idle {
		if due = all.Firsts(due); now.Sub(time.Unix(idleAt, 0)).Abs() >= idleEvery {
			idleAt = now.Unix()
		}
	}
	return due, idleAt, err
}

// keepSchedule takes the snapshots of a volume that are due, and removes those that its schedule no longer keeps.
// owned means that the volume is attached here. failure is why a snapshot could not be taken.
func (s *Server) keepSchedule(ctx context.Context, v meta.VolumeMeta, all meta.SnapshotsMeta, owned bool,
	now time.Time) (failure string, err error) {
	due, idleAt, err := s.dueSnapshots(ctx, v, all, owned, now)
	if err != nil {
		return "", err
	}
	for _, one := range due {
		one.ID = block.NewUUID()
		taking, cancel := context.WithTimeout(ctx, snapshotTime)
		_, err := s.takeSnapshot(taking, namedSnapshot{v, one})
		cancel()
		if err != nil && !errors.Is(err, block.Exists) { // otherwise somebody else has just taken it
			if failure = err.Error(); failure != all.Tended.Failure {
				s.log.Warn("cannot take a scheduled snapshot; trying again", "volume", v.Name, "err", err)
			}
			break
		}
	}
	if failure != all.Tended.Failure || idleAt != all.Tended.Idle {
		if err := meta.Tend(ctx, s.store, v.ID, idleAt, failure); err != nil {
			return failure, err
		}
	}
	return failure, s.removeSurplus(ctx, v)
}

// removeSurplus removes the snapshots that a volume's schedule no longer keeps. Those that have clones or clients,
// or are LUNs, stay until that has ended.
func (s *Server) removeSurplus(ctx context.Context, v meta.VolumeMeta) error {
	all, err := meta.GetSnapshots(ctx, s.store, v.ID)
	if err != nil {
		return err
	}
	for _, old := range all.Surplus() {
		err := meta.CheckNoClones(ctx, s.store, v.ID, old)
		if err == nil {
			err = s.removeSnapshots(ctx, []namedSnapshot{{v, old}}, false)
		}
		if err == nil {
			s.auditRemoval(namedSnapshot{v, old}, "its schedule keeps it no longer")
		} else if !errors.Is(err, block.Busy) {
			s.log.Warn("cannot remove an old scheduled snapshot; trying again", "volume", v.Name+"@"+old.Name,
				"err", err)
		}
	}
	return nil
}

// first reports whether this gateway's id sorts first among those of the running gateways. That gateway performs the
// cluster-wide tasks.
func (s *Server) first(ctx context.Context) (bool, error) {
	gateways, err := meta.ListGateways(ctx, s.store)
	return err == nil && len(gateways) > 0 && gateways[0].ID == s.id, err
}

// scheduled calls fn for each volume that has a schedule. owner is empty if no gateway has the
// volume.
func (s *Server) scheduled(ctx context.Context, get volumeGetter,
	fn func(v meta.VolumeMeta, s meta.SnapshotsMeta, owner string) error) error {
	all, err := meta.ListSnapshots(ctx, s.store)
	if err != nil {
		return err
	}
	var owners map[block.VolumeID]meta.OwnerMeta
	for _, one := range all {
		if len(one.Schedule) == 0 {
			continue
		}
		if owners == nil {
			if owners, err = meta.ListOwners(ctx, s.store); err != nil {
				return err
			}
		}
		v, err := get(ctx, s.store, one.Volume)
		if errors.Is(err, block.NotFound) || err == nil && !takesScheduled(v) {
			continue
		}
		if err == nil {
			err = fn(v, one, owners[v.ID].Gateway)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

type volumeGetter func(context.Context, meta.Store, block.VolumeID) (meta.VolumeMeta, error)

// singleGets is how many volumes getInBulk reads one by one.
const singleGets = 64

// getInBulk returns a meta.GetVolume that lists all volumes once it has been asked for many.
func getInBulk() volumeGetter {
	calls, listed := 0, map[block.VolumeID]*meta.VolumeMeta{}
	return func(ctx context.Context, store meta.Store, id block.VolumeID) (meta.VolumeMeta, error) {
		if calls++; calls == singleGets {
			all, err := meta.ListVolumes(ctx, store)
			if err != nil {
				return meta.VolumeMeta{}, err
			}
			for i := range all {
				listed[all[i].ID] = &all[i]
			}
		}
		if v := listed[id]; v != nil {
			return *v, nil
		}
		return meta.GetVolume(ctx, store, id)
	}
}

// schedules returns the volumes that have a schedule.
func (s *Server) schedules(ctx context.Context) (out []health.Schedule, err error) {
	err = s.scheduled(ctx, getInBulk(), func(v meta.VolumeMeta, s meta.SnapshotsMeta, owner string) error {
		out = append(out, health.Schedule{Volume: v, Snapshots: s, Owned: owner != ""})
		return nil
	})
	return out, err
}
