package policy

import (
	"cmp"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// These are in seconds, like all times of a policy.
const (
	minute = 60
	hour   = 60 * minute
	day    = 24 * hour

	// MinEvery and MaxEvery bound the time between two backups.
	MinEvery     = minute
	MaxEvery     = 366 * day
	defaultEvery = day
	// A failed job is repeated after firstRetry. That doubles with each try, up to lastRetry or the job's interval.
	firstRetry = 10
	lastRetry  = hour
	// A backup is overdue when it is late by half of its interval, and by leastGrace.
	leastGrace = 5 * minute
)

// maxTries is where the count of tries ends. The pause has reached lastRetry by then.
const maxTries = 10

// apart returns the distance of two times, so that a date from a clock that was ahead holds nothing up.
func apart(a, b int64) int64 { return max(a-b, b-a) }

func runsOf(p *meta.BackupPolicy, kind string) *meta.PolicyRuns {
	if kind == api.JobUpkeep {
		return &p.Upkeep
	}
	return &p.Backup
}

// isDue reports whether a policy asks for a job of that kind.
func isDue(p meta.BackupPolicy, kind string, now int64) bool {
	every, runs := p.Every, runsOf(&p, kind)
	if kind == api.JobUpkeep {
		every = min(max(every, hour), day)
	}
	switch {
	case p.Store == "" || p.Volume.IsZero() || kind == api.JobUpkeep && p.Backup.Began == 0:
		return false
	case runs.Tries > 0:
		return apart(now, runs.Tried) >= min(firstRetry<<(min(runs.Tries, maxTries)-1), lastRetry, every)
	}
	return runs.Began == 0 || runs.Error != "" || apart(now, runs.Began) >= every ||
		kind == api.JobBackup && p.Checks.Repair
}

// period returns the beginning of the period that now is in. Late and extra backups do not shift the later ones.
func (u unit) period(now int64) int64 {
	p := slices.MinFunc(u, func(a, b member) int { return cmp.Compare(a.Every, b.Every) })
	if p.Backup.Began == 0 || now < p.Backup.Began {
		return now
	}
	return now - (now-p.Backup.Began)%max(p.Every, MinEvery)
}

// Present returns a policy as the API shows it.
func Present(p meta.BackupPolicy) *api.BackupPolicy {
	return &api.BackupPolicy{Store: p.Store, EverySeconds: p.Every, Keep: p.Keep, Group: p.Group,
		Pruned: p.Checks.Pruned, Verified: p.Checks.Verified, AddOnly: p.Checks.AddOnly, Damage: p.Checks.Damage,
		UpkeepError: p.Upkeep.Error}
}

// Show adds the policy of v to shown, and to the state of its backups. Only complete backups are among the notes
// that shown has, so no warning outlasts its policy.
func Show(shown *api.Volume, v meta.VolumeMeta, p meta.BackupPolicy, now time.Time) {
	if p.Store == "" {
		return
	}
	if shown.BackupPolicy = Present(p); !v.TakesBackups() {
		return
	}
	i := slices.IndexFunc(shown.Backups, func(b *api.VolumeBackup) bool { return b.Store == p.URL })
	if i < 0 {
		i = len(shown.Backups)
		shown.Backups = append(shown.Backups, &api.VolumeBackup{Store: p.URL, State: api.BackupOK})
	}
	b := shown.Backups[i]
	b.ByPolicy, b.Running = true, b.Running || p.Backup.Running
	switch late := apart(now.Unix(), cmp.Or(b.Taken, p.Since)) - p.Every; {
	case p.Backup.Error != "":
		b.State, b.Failed, b.Error = api.BackupFailed, p.Backup.Tried, p.Backup.Error
	case b.State == api.BackupOK && late > max(p.Every/2, leastGrace):
		b.State = api.BackupOverdue
	}
}
