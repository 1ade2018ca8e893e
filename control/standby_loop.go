package control

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/standby"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/tier/backup"
)

const (
	// sitesEvery is how often a standby looks for new backups, and a primary for the notes of its standbys.
	sitesEvery = 10 * time.Second
	// followPause lies between the steps of a standby. It is long enough for another gateway to attach it.
	followPause = 400 * time.Millisecond
	// followLimit is the timeout of a step.
	followLimit = 10 * time.Minute
	// maxFollowSteps bounds the steps that a gateway takes at once by itself.
	maxFollowSteps = 4
	// storeRetries is how many failed requests end a step, so that it frees the volume and tells why.
	storeRetries = 3
)

// followers has a gateway's state for each volume with other sites. The zero value has none.
type followers struct{ byVolume sync.Map }

type siteWork struct {
	// turn is full while follower is in use.
	turn     chan struct{}
	follower standby.Follower
	// tended is set while a goroutine of tendSites has the volume.
	tended atomic.Bool
	// cancel ends the latest call of step.
	cancel atomic.Pointer[context.CancelCauseFunc]
}

// step calls work, and fails with standby.ErrContended if interrupt ends that. The caller has the turn.
func (w *siteWork) step(ctx context.Context, work func(context.Context) (bool, error)) (bool, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	w.cancel.Store(&cancel)
	done, err := work(ctx)
	if err != nil && errors.Is(context.Cause(ctx), standby.ErrContended) {
		return false, standby.ErrContended
	}
	return done, err
}

// interrupt makes a running step free the volume.
func (w *siteWork) interrupt() {
	if cancel := w.cancel.Load(); cancel != nil {
		(*cancel)(standby.ErrContended)
	}
}

func (s *Server) siteWorkOf(id block.VolumeID) *siteWork {
	w, _ := s.followers.byVolume.LoadOrStore(id, &siteWork{turn: make(chan struct{}, 1),
		follower: standby.Follower{Cluster: s.cluster, Volume: standbyVolume{s, id}, Now: time.Now}})
	return w.(*siteWork)
}

// withStore calls work with a named store, and ends it early if that does not answer.
func (s *Server) withStore(ctx context.Context, name string, work func(context.Context, *backup.Store) error) error {
	store, err := s.stores.OpenLimited(ctx, name)
	if err != nil {
		return err
	}
	working, giveUp := context.WithCancelCause(ctx)
	defer giveUp(nil)
	var failures atomic.Int32
	store.Retrying = func(why error) {
		if failures.Add(1) >= storeRetries {
			giveUp(why)
		}
	}
	if err = work(working, store); err != nil && working.Err() != nil && ctx.Err() == nil {
		if why := context.Cause(working); !errors.Is(err, why) {
			return why
		}
	}
	return err
}

// withFollower calls work with a volume's follower, when it is the caller's turn.
func (s *Server) withFollower(ctx context.Context, id block.VolumeID, store string,
	work func(context.Context, *standby.Follower) error) error {
	w := s.siteWorkOf(id)
	select {
	case w.turn <- struct{}{}:
		defer func() { <-w.turn }()
	case <-ctx.Done():
		return standby.ErrContended
	}
	return s.withStore(ctx, store, func(ctx context.Context, store *backup.Store) error {
		w.follower.Store = store
		return work(ctx, &w.follower)
	})
}

// followStep takes a step of a standby, and records its outcome for `firn health`.
func (s *Server) followStep(ctx context.Context, v meta.VolumeMeta) (done bool, err error) {
	err = s.withFollower(ctx, v.ID, v.Site.Store, func(ctx context.Context, f *standby.Follower) (err error) {
		done, err = s.siteWorkOf(v.ID).step(ctx, f.Step)
		return err
	})
	if !errors.Is(err, standby.ErrContended) {
		var r meta.SiteReport
		if err != nil {
			r.Problem = meta.BackupText(textfmt.Printable(err.Error()))
		}
		s.reportSites(ctx, v.ID, r)
	}
	return done, err
}

func (s *Server) reportSites(ctx context.Context, id block.VolumeID, r meta.SiteReport) {
	if err := meta.SetSiteReport(ctx, s.store, id, r); err != nil {
		s.log.Debug("cannot note the state of a standby; trying again", "volume", id, "err", err)
	}
}

// tendSites keeps this gateway's share of the standbys and their primaries up to date, until ctx ends.
func (s *Server) tendSites(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	steps := make(chan struct{}, maxFollowSteps)
	var watching sync.Map // the names of the stores that are being read
	for backup.Pause(ctx, sitesEvery) == nil {
		stores, volumes, err := s.shareOfSites(ctx)
		if err != nil {
			s.log.Debug("cannot look for standbys; trying again", "err", err)
			continue
		}
		for _, v := range volumes {
			if !v.IsStandby() || v.Trash != nil {
				continue
			}
			if w := s.siteWorkOf(v.ID); w.tended.CompareAndSwap(false, true) {
				running.Go(func() {
					defer w.tended.Store(false)
					s.keepUp(ctx, v, steps)
				})
			}
		}
		for _, store := range stores {
			if _, busy := watching.LoadOrStore(store.Name, true); !busy {
				running.Go(func() {
					defer watching.Delete(store.Name)
					if err := s.watchPrimaries(ctx, store, volumes); err != nil {
						s.log.Debug("cannot read the notes of standbys; trying again", "store", store.Name, "err", err)
					}
				})
			}
		}
	}
}

// shareOfSites returns the named stores, and the volumes that this gateway sees to. Sharing them out only saves
// work, so the gateways need not agree.
func (s *Server) shareOfSites(ctx context.Context) ([]meta.BackupStore, []meta.VolumeMeta, error) {
	ctx, cancel := context.WithTimeout(ctx, volumesTime)
	defer cancel()
	stores, err := meta.ListBackupStores(ctx, s.store)
	if err != nil || len(stores) == 0 {
		return nil, nil, err
	}
	gateways, err := meta.ListGateways(ctx, s.store)
	if err != nil || len(gateways) == 0 {
		return nil, nil, err
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	if err != nil {
		return nil, nil, err
	}
	for id := range s.followers.byVolume.Range {
		if !slices.ContainsFunc(volumes, func(v meta.VolumeMeta) bool { return v.ID == id.(block.VolumeID) }) {
			s.followers.byVolume.Delete(id)
		}
	}
	return stores, slices.DeleteFunc(volumes, func(v meta.VolumeMeta) bool {
		return v.State != meta.Ready || gateways[int(v.ID[0])%len(gateways)].ID != s.id
	}), nil
}

// keepUp takes the steps of a standby until it holds the newest backup, or one fails.
func (s *Server) keepUp(ctx context.Context, v meta.VolumeMeta, steps chan struct{}) {
	for {
		steps <- struct{}{}
		stepping, cancel := context.WithTimeout(ctx, followLimit)
		done, err := s.followStep(stepping, v)
		cancel()
		if <-steps; done || err != nil || backup.Pause(ctx, followPause) != nil {
			return
		}
	}
}

// watchPrimaries records what a store says about the standbys of these volumes. While it does not answer, the last
// reports stay, and grow old.
func (s *Server) watchPrimaries(ctx context.Context, store meta.BackupStore, volumes []meta.VolumeMeta) error {
	if len(volumes) == 0 || store.Temporary {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, followLimit)
	defer cancel()
	var families []block.VolumeID
	err := s.withStore(ctx, store.Name, func(ctx context.Context, store *backup.Store) (err error) {
		families, err = store.Families(ctx)
		return err
	})
	for _, v := range volumes {
		if !v.IsStandby() && (v.Site == nil && slices.Contains(families, v.ID) ||
			v.Site != nil && v.Site.Store == store.Name) {
			err = errors.Join(err, s.watchPrimary(ctx, v.ID, store.Name))
		}
	}
	return err
}

func (s *Server) watchPrimary(ctx context.Context, id block.VolumeID, store string) error {
	return s.withFollower(ctx, id, store, func(ctx context.Context, f *standby.Follower) error {
		r, err := f.Watch(ctx)
		if r.Store = store; err == nil {
			s.reportSites(ctx, id, r)
		}
		return err
	})
}

// removeStandby calls remove between two steps of a standby, and then takes its report out of the store.
func (s *Server) removeStandby(ctx context.Context, v meta.VolumeMeta,
	remove func() (meta.VolumeMeta, error)) (removed meta.VolumeMeta, err error) {
	waiting, cancel := context.WithTimeout(ctx, standbyCallTime)
	defer cancel()
	for {
		owned := meta.CheckUnused(ctx, s.store, v) != nil
		if removed, err = remove(); err == nil {
			break
		}
		now, unknown := meta.GetVolume(ctx, s.store, v.ID)
		if unknown != nil || !errors.Is(err, block.Busy) ||
			!owned && now.Epoch == v.Epoch || backup.Pause(waiting, followPause/4) != nil {
			return removed, err
		}
		v = now
	}
	telling, cancel := context.WithTimeout(ctx, sitesEvery)
	defer cancel()
	if err := s.withFollower(telling, v.ID, v.Site.Store,
		func(ctx context.Context, f *standby.Follower) error { return f.Forget(ctx, v) }); err != nil {
		s.log.Warn("the primary still expects a standby that was removed", "volume", v.Name, "err", err,
			"remedy", "run `firn volume forget-standbys` at its site")
	}
	return removed, nil
}
