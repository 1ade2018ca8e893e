package control

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

const (
	// maxFilling is how many live restores copy at once. With those that wait, there are up to maxLiveJobs. The other
	// volumes work, and get their jobs later.
	maxFilling  = 8
	maxLiveJobs = 64
	// Live restores are looked after every liveEvery. While none is known, only every liveSearch-th look lists all
	// volumes.
	liveEvery  = 3 * time.Second
	liveSearch = 20
	// unpinTime limits an attempt to remove a pin.
	unpinTime = 10 * time.Second
)

// tendLiveRestores starts the jobs that live restores lack, and removes the pins that they need no more, until ctx
// ends.
func (s *Server) tendLiveRestores(ctx context.Context) {
	for look, found := 0, false; s.sources != nil; look++ {
		select {
		case <-time.After(liveEvery):
		case <-ctx.Done():
			return
		}
		s.sources.DropIdle()
		var err error
		if found, err = s.lookAfterLiveRestores(ctx, found || look%liveSearch == 0); err != nil {
			found = true
			s.log.Debug("cannot look after live restores; trying again", "err", err)
		}
	}
}

// lookAfterLiveRestores reports whether a volume reads a backup. Without search, it only looks if a job suggests so.
func (s *Server) lookAfterLiveRestores(ctx context.Context, search bool) (found bool, err error) {
	if first, err := s.first(ctx); !first {
		return search, err
	}
	jobs, err := s.liveJobs(ctx)
	if err != nil {
		return false, err
	}
	recent := func(j meta.JobMeta) bool {
		return j.State == api.JobRunning || time.Since(time.Unix(j.Ended, 0)).Abs() < liveSearch*liveEvery
	}
	if !search && !slices.ContainsFunc(jobs, recent) {
		return false, nil
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	volumes = slices.DeleteFunc(volumes, func(v meta.VolumeMeta) bool { return v.Source == nil })
	for _, v := range volumes {
		if v.Restoring() && v.State == meta.Ready && v.Trash == nil && wantsJob(jobs, v.ID) {
			_, failed := s.startLiveJob(ctx, v)
			jobs, err = append(jobs, meta.JobMeta{State: api.JobRunning}), cmp.Or(err, failed)
		}
	}
	s.releaseSources(ctx, volumes...)
	return len(volumes) > 0, err
}

// liveJobs returns the jobs of live restores, the oldest first.
func (s *Server) liveJobs(ctx context.Context) ([]meta.JobMeta, error) {
	jobs, err := meta.ListJobs(ctx, s.store)
	return slices.DeleteFunc(jobs, func(j meta.JobMeta) bool { return j.Kind != api.JobLiveRestore }), err
}

// latestJob returns a volume's running job, or else its last one, or else a zero value.
func latestJob(jobs []meta.JobMeta, volume block.VolumeID) (last meta.JobMeta) {
	for _, j := range jobs {
		if j.Volume == volume && last.State != api.JobRunning {
			last = j
		}
	}
	return last
}

// wantsJob reports whether the live restore of a volume should get a job now.
func wantsJob(jobs []meta.JobMeta, volume block.VolumeID) bool {
	running, filling := 0, 0
	for _, j := range jobs {
		if j.State == api.JobRunning {
			if running++; j.Waiting == "" {
				filling++
			}
		}
	}
	state := latestJob(jobs, volume).State
	return state != api.JobRunning && state != api.JobCanceled && filling < maxFilling && running < maxLiveJobs
}

// startLiveJob returns the id of the job that copies into v, or "" if that has to wait its turn. The first job has
// the id of the volume, so that two gateways start the same one.
func (s *Server) startLiveJob(ctx context.Context, v meta.VolumeMeta) (id string, err error) {
	jobs, err := s.liveJobs(ctx)
	last := latestJob(jobs, v.ID)
	if err != nil || !wantsJob(jobs, v.ID) {
		return last.ID, err
	}
	if id = v.ID.String(); last.ID != "" {
		id = block.FormatUUID(block.NewUUID())
	}
	_, err = s.jobs.Start(ctx, meta.JobMeta{ID: id, Kind: api.JobLiveRestore, Volume: v.ID, Name: v.Name})
	if errors.Is(err, block.Exists) {
		err = nil
	}
	return id, err
}

// releaseSources lets go of the backups that these volumes need no more, and removes all pins that are due. The next
// look repeats what fails.
func (s *Server) releaseSources(ctx context.Context, volumes ...meta.VolumeMeta) {
	var failed error
	for _, v := range volumes {
		if !v.Restoring() {
			failed = cmp.Or(failed, meta.ReleaseSource(ctx, s.store, v.ID))
		}
	}
	due, err := meta.ListUnpins(ctx, s.store)
	if err = cmp.Or(failed, err, tryTogether(due, func(u meta.Unpin) error { return s.unpin(ctx, u) })); err != nil {
		s.log.Debug("cannot release the backup of a live restore yet", "err", err)
	}
}

func (s *Server) unpin(ctx context.Context, u meta.Unpin) error {
	ctx, cancel := context.WithTimeout(ctx, unpinTime)
	defer cancel()
	store, err := s.stores.Open(ctx, u.Source.Store)
	if errors.Is(err, block.NotFound) {
		s.log.Warn("a store was removed that may have the pin of a live restore or a standby", "store", u.Source.Store,
			"remedy", "`firn backup prune` names it")
		err = nil
	} else if err == nil {
		err = store.Unpin(ctx, u.Source.Volume, u.Volume)
	}
	if err != nil {
		return err
	}
	return meta.ForgetUnpin(ctx, s.store, u.Volume)
}

// liveRestores returns what health needs to know of those volumes that read a backup.
func (s *Server) liveRestores(ctx context.Context, volumes []*api.Volume) (out []health.LiveRestore, err error) {
	volumes = slices.DeleteFunc(slices.Clone(volumes),
		func(v *api.Volume) bool { return v.RestoringFrom == "" && v.SnapshotsNeed == "" })
	if len(volumes) == 0 {
		return nil, nil
	}
	jobs, err := s.liveJobs(ctx)
	if err != nil {
		return nil, err
	}
	for _, shown := range volumes {
		id, _ := block.ParseUUID(shown.Id) // present has written it
		r := health.LiveRestore{Volume: shown, Job: latestJob(jobs, id)}
		if shown.SnapshotsNeed != "" {
			if r.Snapshots, err = s.earlySnapshots(ctx, id); err != nil && !errors.Is(err, block.NotFound) {
				return nil, err
			}
		}
		out = append(out, r)
	}
	return out, nil
}

// earlySnapshots names the snapshots that read a volume's backup, except for those that go by themselves.
func (s *Server) earlySnapshots(ctx context.Context, id block.VolumeID) (names []string, err error) {
	v, err := meta.GetVolume(ctx, s.store, id)
	if err != nil {
		return nil, err
	}
	all, err := meta.GetSnapshots(ctx, s.store, id)
	for _, one := range all.Snapshots {
		if v.Source.NeededBy(one.Generation) && one.State != meta.SnapshotRemoving && !ofBackup(one) {
			names = append(names, one.Geometry(v).Name)
		}
	}
	return names, err
}

// stalledReads returns the problems of the reads that wait for a backup at this gateway.
func (s *Server) stalledReads() (out []*api.Problem) {
	s.sources.Stalled(func(v meta.VolumeMeta, why error) {
		if now, known := s.catalog.client.KnownVolume(v.ID); known {
			v.Name = now.Name
		}
		out = append(out, health.ReadsWait(s.id, v, why))
	})
	return out
}
