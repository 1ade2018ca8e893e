package policy

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// The policies are read once in scanEvery, and once in scanSoon while a backup waits for its turn.
const (
	scanEvery = 5 * time.Second
	scanSoon  = time.Second
)

// Run starts the jobs that are due, until ctx ends.
func (k *Keeper) Run(ctx context.Context) {
	for next := scanEvery; ; {
		select {
		case <-k.changed:
		case <-time.After(next):
		case <-ctx.Done():
			return
		}
		waiting, err := k.scan(ctx)
		if err != nil && ctx.Err() == nil { // if this lasts, health reports overdue backups
			k.cfg.Log.Debug("cannot start the backups that are due; trying again", "err", err)
		}
		if next = scanEvery; waiting {
			next = scanSoon
		}
	}
}

func (k *Keeper) wake() {
	select {
	case k.changed <- struct{}{}:
	default:
	}
}

// scan starts this gateway's share of what is due. It reports whether a backup has to wait for its turn.
func (k *Keeper) scan(ctx context.Context) (waiting bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, catalogTime)
	defer cancel()
	now := k.cfg.Now().Unix()
	k.memories.expire(now)
	all, err := meta.ListBackupPolicies(ctx, k.cfg.Catalog)
	if err != nil {
		return false, err
	}
	backups := &round{Keeper: k, kind: api.JobBackup, all: all, now: now, room: MaxBackups, firsts: maxFirstBackups}
	upkeeps := &round{Keeper: k, kind: api.JobUpkeep, all: all, now: now, room: maxUpkeeps}
	err = errors.Join(backups.run(ctx), upkeeps.run(ctx))
	return backups.waiting, err
}

// round is the part of a scan for one kind of job.
type round struct {
	*Keeper
	kind string
	all  []meta.BackupPolicy
	now  int64
	// room is how many more jobs may run here, and firsts how many of them may be first backups.
	room, firsts int
	waiting      bool
	// busy has the volumes that have a job, at any gateway.
	busy   map[block.VolumeID]bool
	owners map[block.VolumeID]meta.OwnerMeta
	// first is the gateway for the volumes that are not attached.
	first string
}

func (r *round) run(ctx context.Context) (err error) {
	due := slices.DeleteFunc(slices.Clone(r.all), func(p meta.BackupPolicy) bool { return !isDue(p, r.kind, r.now) })
	if len(due) == 0 {
		return nil
	}
	if err := r.survey(ctx); err != nil {
		return err
	}
	slices.SortStableFunc(due, func(a, b meta.BackupPolicy) int { // so that none waits for ever
		return cmp.Compare(runsOf(&a, r.kind).Tried, runsOf(&b, r.kind).Tried)
	})
	for _, p := range due {
		err = cmp.Or(err, r.consider(ctx, p))
	}
	return err
}

func (r *round) survey(ctx context.Context) error {
	jobs, noJobs := meta.ListJobs(ctx, r.cfg.Catalog)
	claims, noClaims := meta.ListJobClaims(ctx, r.cfg.Catalog)
	owners, noOwners := meta.ListOwners(ctx, r.cfg.Catalog)
	gateways, noGateways := meta.ListGateways(ctx, r.cfg.Catalog)
	if r.owners, r.busy, r.first = owners, map[block.VolumeID]bool{}, r.cfg.Gateway; len(gateways) > 0 {
		r.first = gateways[0].ID
	}
	for _, j := range jobs {
		if isRunning(j, r.kind) {
			r.count(r.policyOf(j.Volume), claims[j.ID].Gateway)
		}
	}
	return cmp.Or(noJobs, noClaims, noOwners, noGateways)
}

func isRunning(j meta.JobMeta, kind string) bool {
	return j.State == api.JobRunning && j.Kind == kind && !j.Reported
}

func (r *round) policyOf(volume block.VolumeID) meta.BackupPolicy {
	if i := slices.IndexFunc(r.all, func(p meta.BackupPolicy) bool { return p.Volume == volume }); i >= 0 {
		return r.all[i]
	}
	return meta.BackupPolicy{Volume: volume}
}

// covered returns the policies that a job for p sees to.
func (r *round) covered(p meta.BackupPolicy) []meta.BackupPolicy {
	if r.kind == api.JobUpkeep {
		p.Group = ""
	}
	return peers(p, r.all)
}

// count notes that a gateway runs the job for p.
func (r *round) count(p meta.BackupPolicy, gateway string) {
	for _, one := range r.covered(p) {
		r.busy[one.Volume] = true
	}
	if gateway == r.cfg.Gateway {
		if r.room--; p.Backup.Began == 0 {
			r.firsts--
		}
	}
}

// consider starts the job for a policy that is due, unless that is left to another gateway or a later scan.
func (r *round) consider(ctx context.Context, p meta.BackupPolicy) error {
	if r.busy[p.Volume] || cmp.Or(r.owners[p.Volume].Gateway, r.first) != r.cfg.Gateway {
		return nil
	}
	if r.room <= 0 || p.Backup.Began == 0 && r.firsts <= 0 {
		r.waiting = true
		return nil
	}
	u, err := r.inForce(ctx, r.covered(p)...)
	i := slices.Index(u.ids(), p.Volume)
	if i < 0 || slices.ContainsFunc(u, isReverting) || r.awaitsParent(ctx, u[i]) {
		return err
	}
	// Of several gateways, only one counts the try. If it dies before there is a job, the retry makes up for that.
	err = meta.ChangeBackupPolicies(ctx, r.cfg.Catalog, u.ids(), func(now *meta.BackupPolicy) error {
		if now.Volume == p.Volume && *now != p {
			return block.Errorf(block.Busy, "the policy of %q has just changed", u[i].volume.Name)
		}
		runs := runsOf(now, r.kind)
		runs.Tries, runs.Tried = min(runs.Tries+1, maxTries), r.now
		return nil
	})
	if err != nil {
		return err
	}
	r.count(p, r.cfg.Gateway)
	_, err = r.cfg.Jobs().Start(ctx, meta.JobMeta{ID: block.FormatUUID(block.NewUUID()), Kind: r.kind, Volume: p.Volume,
		Name: u[i].volume.Name, Target: p.Store, Unit: api.UnitBytes, Routine: true})
	return err
}

func isReverting(m member) bool { return m.volume.Revert != nil }

// awaitsParent reports whether a clone's first backup should wait for that of its parent, to share its objects.
// Groups never wait, since two could wait for each other.
func (r *round) awaitsParent(ctx context.Context, m member) bool {
	if m.volume.Parent == nil || m.Backup.Began != 0 || m.Group != "" {
		return false
	}
	p := r.policyOf(m.volume.Parent.Volume)
	if p.Store != m.Store || p.Backup.Began != 0 || p.Backup.Error != "" {
		return false
	}
	parent, _ := r.inForce(ctx, p) // in doubt, the clone goes ahead
	return len(parent) > 0 && !isReverting(parent[0])
}
