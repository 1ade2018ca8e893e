package control

import (
	"cmp"
	"context"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/standby"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/tier/backup"
)

// standbyCallTime limits the work of a call that its client repeats.
const standbyCallTime = 30 * time.Second

// standbyAPI implements the API for standbys.
type standbyAPI struct {
	api.UnimplementedStandbysServer
	*Server
}

// Follow implements api.StandbysServer.
func (a standbyAPI) Follow(ctx context.Context, r *api.FollowRequest) (*api.StandbyStep, error) {
	if r.MaxLagSeconds < 0 {
		return nil, block.Errorf(block.Invalid, "a lag of %d seconds: it must be above 0", r.MaxLagSeconds)
	}
	if err := meta.Require(ctx, a.store, feature.Standby); err != nil {
		return nil, err
	}
	store, err := meta.GetBackupStore(ctx, a.store, r.Store)
	if err != nil {
		return nil, err
	}
	m, family := &backup.Manifest{}, block.VolumeID{}
	v, err := a.catalog.find(ctx, r.Source)
	if err == nil && v.Site != nil && v.Site.Store == store.Name && r.Name == "" {
		family = v.Site.Family // it may have another name here
	} else {
		if err := a.withStore(ctx, store.Name, func(ctx context.Context, store *backup.Store) (err error) {
			m, family, err = standby.Source(ctx, store, r.Source)
			return err
		}); err != nil {
			return nil, err
		}
		v, err = a.catalog.find(ctx, cmp.Or(r.Name, m.Name))
	}
	switch {
	case errors.Is(err, block.NotFound):
		v, err = a.createStandby(ctx, r, m, meta.SiteMeta{Store: store.Name, Family: family, Standby: true,
			Primary: meta.Primary{Volume: family}, MaxLag: r.MaxLagSeconds})
		return a.stepOf(ctx, v, true, err)
	case err != nil:
		return nil, err
	case standby.Family(v) != family:
		return nil, block.Errorf(block.Exists,
			"there is a volume %q already, which is no copy of that in store %s: name the standby with --name",
			v.Name, store.Name)
	}
	kept := ""
	err = a.withFollower(ctx, v.ID, store.Name, func(ctx context.Context, f *standby.Follower) (err error) {
		kept, err = f.Rejoin(ctx, store.Name, r.MaxLagSeconds, r.Force)
		return err
	})
	if err == nil && !v.IsStandby() {
		err = a.policies.Stop(ctx, v.ID)
	}
	out, err := a.stepOf(ctx, v, err == nil, err)
	if err == nil && kept != "" {
		out.Kept = v.Name + "@" + kept
	}
	return out, err
}

// createStandby creates an empty standby with the settings that a backup names.
func (s *Server) createStandby(ctx context.Context, r *api.FollowRequest, m *backup.Manifest,
	site meta.SiteMeta) (meta.VolumeMeta, error) {
	set := m.Settings
	schedule, err := meta.ParseSchedule(cmp.Or(set.Snapshots, "none"))
	if err != nil {
		return meta.VolumeMeta{}, err
	}
	v, err := s.catalog.CreateVolume(ctx, meta.NewVolume{ID: block.NewUUID(), Name: cmp.Or(r.Name, m.Name),
		SizeBytes: m.SizeBytes, BlockSize: int(set.BlockSize), Replicas: int(r.Replicas), Closed: set.Closed,
		QuotaBytes: set.QuotaBytes, TierAfter: set.TierAfterSeconds, Site: &site,
		Limits: block.Limits{IOPS: set.IOPSLimit, Bandwidth: set.BandwidthLimit}})
	if err == nil && len(schedule) > 0 {
		err = meta.SetSchedule(ctx, s.store, v.ID, schedule, time.Now())
	}
	if err != nil {
		return v, err
	}
	return v, s.inheritPolicy(ctx, v, set.Policy)
}

// stepOf returns the response to a call that has worked on v. Contention is no error, since the client repeats.
func (s *Server) stepOf(ctx context.Context, v meta.VolumeMeta, done bool, err error) (*api.StandbyStep, error) {
	if err != nil && !errors.Is(err, standby.ErrContended) {
		return nil, err
	}
	if v, err = meta.GetVolume(ctx, s.store, v.ID); err != nil {
		return nil, err
	}
	out := &api.StandbyStep{Volume: v.Name, VolumeId: v.ID.String(), Done: done}
	if v.Site != nil {
		out.Standby = s.presentStandby(*v.Site)
	}
	return out, nil
}

// limitedStep takes a step for a client. A copy that is too slow for the call is left to the gateways.
func (s *Server) limitedStep(ctx context.Context, id string,
	step func(context.Context, meta.VolumeMeta) (bool, error)) (*api.StandbyStep, error) {
	v, err := s.catalog.meant(ctx, id, id)
	if err != nil {
		return nil, err
	}
	if v.Site == nil {
		return nil, block.Errorf(block.Invalid, "volume %q is no standby: `firn volume follow` makes one", v.Name)
	}
	stepping, cancel := context.WithTimeout(ctx, standbyCallTime)
	defer cancel()
	done, err := step(stepping, v)
	if err != nil && stepping.Err() != nil {
		if out, _ := s.stepOf(ctx, v, false, nil); out.GetStandby().GetTotalBytes() > 0 {
			return out, nil
		}
	}
	if !done || err == nil {
		return s.stepOf(ctx, v, done, err)
	}
	out, unknown := s.stepOf(ctx, v, true, nil)
	if unknown == nil {
		out.Standby.Problem = err.Error()
	}
	return out, unknown
}

// CatchUp implements api.StandbysServer.
func (a standbyAPI) CatchUp(ctx context.Context, r *api.CatchUpRequest) (*api.StandbyStep, error) {
	return a.limitedStep(ctx, r.VolumeId, a.followStep)
}

// Promote implements api.StandbysServer.
func (a standbyAPI) Promote(ctx context.Context, r *api.PromoteRequest) (*api.StandbyStep, error) {
	consent := standby.Consent{Force: r.Force, AsIs: r.AsIs}
	return a.limitedStep(ctx, r.VolumeId, func(ctx context.Context, v meta.VolumeMeta) (done bool, err error) {
		if r.AsIs { // it does not wait its turn behind a step that waits for the store
			if v.Site.Applied.Exists() && v.Site.Promoting == 0 {
				a.siteWorkOf(v.ID).interrupt()
			}
			f := standby.Follower{Cluster: a.cluster, Volume: standbyVolume{a.Server, v.ID}, Now: time.Now}
			return f.Promote(ctx, consent)
		}
		err = a.withFollower(ctx, v.ID, v.Site.Store, func(ctx context.Context, f *standby.Follower) (err error) {
			done, err = f.Promote(ctx, consent)
			return err
		})
		return done, err
	})
}

// Demote implements api.StandbysServer.
func (a standbyAPI) Demote(ctx context.Context, r *api.DemoteRequest) (*api.StandbyStep, error) {
	if err := meta.Require(ctx, a.store, feature.Standby); err != nil {
		return nil, err
	}
	v, store, err := a.withSites(ctx, r.VolumeId, r.Store)
	if err != nil {
		return nil, err
	}
	done := false
	err = a.withFollower(ctx, v.ID, store, func(ctx context.Context, f *standby.Follower) (err error) {
		if done, err = f.Demote(ctx, store); errors.Is(err, standby.ErrContended) { // the catalog was out of date
			done, err = f.Demote(ctx, store)
		}
		return err
	})
	if done {
		err = a.policies.Stop(ctx, v.ID)
	}
	out, err := a.stepOf(ctx, v, done, err)
	if err == nil && !done {
		out.Standby = &api.Standby{Store: store}
	}
	return out, err
}

// ForgetStandbys implements api.StandbysServer.
func (a standbyAPI) ForgetStandbys(ctx context.Context, r *api.ForgetStandbysRequest) (*api.StandbyStep, error) {
	v, store, err := a.withSites(ctx, r.VolumeId, "")
	if err == nil && v.IsStandby() {
		err = block.Errorf(block.Invalid, "volume %q is a standby itself: run this at the site of its primary", v.Name)
	}
	if err == nil {
		err = a.withFollower(ctx, v.ID, store,
			func(ctx context.Context, f *standby.Follower) error { return f.Forget(ctx, v) })
	}
	if err == nil {
		err = a.watchPrimary(ctx, v.ID, store)
	} else if store != "" && errors.Is(err, block.NotFound) { // the store was removed
		err = meta.SetSiteReport(ctx, a.store, v.ID, meta.SiteReport{})
	}
	return a.stepOf(ctx, v, true, err)
}

// withSites finds a volume, and the name of the store between its sites unless that is given.
func (s *Server) withSites(ctx context.Context, id, store string) (meta.VolumeMeta, string, error) {
	v, err := s.catalog.meant(ctx, id, id)
	if err != nil {
		return v, "", err
	}
	if v.Site != nil && (store == "" || v.IsStandby()) {
		return v, v.Site.Store, nil
	}
	if store != "" {
		named, err := meta.GetBackupStore(ctx, s.store, store)
		return v, named.Name, err
	}
	reports, noReports := meta.ListSiteReports(ctx, s.store)
	policy, noPolicy := meta.GetBackupPolicy(ctx, s.store, v.ID)
	if store, err = cmp.Or(reports[v.ID].Store, policy.Store), cmp.Or(noReports, noPolicy); store == "" && err == nil {
		err = block.Errorf(block.Invalid,
			"volume %q has no standby and no policy for backups: begin with `firn volume set %[1]s backup=STORE`",
			v.Name)
	}
	return v, store, err
}

func presentApplied(store string, cluster block.ClusterID, b meta.SiteBackup, maxLag int64) *api.Standby {
	out := &api.Standby{Store: store, Cluster: cluster.String(), MaxLagSeconds: maxLag}
	if b.Exists() {
		out.Backup, out.Taken, out.BehindSeconds = b.ID.String(), b.Taken, max(0, time.Now().Unix()-b.Taken)
	}
	return out
}

func (s *Server) presentStandby(site meta.SiteMeta) *api.Standby {
	out := presentApplied(site.Store, s.cluster, site.Applied, standby.MaxLag(site))
	out.DoneBytes, out.TotalBytes = site.Copy.DoneBytes, site.Copy.To.SizeBytes
	return out
}

// addSites adds what the gateways have learned of the volumes' other sites.
func (s *Server) addSites(ctx context.Context, volumes ...*api.Volume) error {
	reports, err := meta.ListSiteReports(ctx, s.store)
	for _, v := range volumes {
		id, _ := block.ParseUUID(v.Id) // present has written it
		r := reports[id]
		if v.Standby != nil {
			v.Standby.Problem, v.Backups = r.Problem, nil // its own backups rest
			continue
		}
		for _, f := range r.Followers {
			v.Standbys = append(v.Standbys, presentApplied(r.Store, f.Cluster, f.Applied, f.MaxLag))
		}
		if r.Rival != (block.ClusterID{}) {
			v.PromotedIn = r.Rival.String()
		}
	}
	return err
}

// inheritPolicy gives a new standby the policy of its primary, so that the other site can follow after a promotion.
func (s *Server) inheritPolicy(ctx context.Context, v meta.VolumeMeta, p backup.Policy) error {
	if p.Store == "" {
		return nil
	}
	r := &api.SetBackupPolicyRequest{VolumeIds: []string{v.ID.String()}, StoreName: &v.Site.Store,
		EverySeconds: &p.EverySeconds, Keep: &p.Keep, Group: &p.Group}
	if _, err := s.policies.Set(ctx, r); err != nil {
		return block.Wrap(block.KindOf(err), err,
			"standby %q follows, but needs a policy for its own backups from `firn volume set`", v.Name)
	}
	return nil
}

// vacateForStandby refuses a volume that has clients, or work that could not go on in a standby.
func (s *Server) vacateForStandby(ctx context.Context, v meta.VolumeMeta) error {
	if err := v.CheckNotRestoring("become a standby"); err != nil {
		return err
	}
	if j, err := s.runningJob(ctx, v.ID, api.JobFlatten); j != nil || err != nil {
		return cmp.Or(err, s.namingJob(ctx, v, block.Errorf(block.Busy, "volume %q is being flattened", v.Name)))
	}
	return s.vacate(ctx, v)
}
