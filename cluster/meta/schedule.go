package meta

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/units"
)

// MaxScheduled bounds the snapshots that the schedule of a volume keeps. The rest of MaxSnapshots is
// for those that users ask for.
const MaxScheduled = 100

// Plan is one part of a schedule. It takes one snapshot every hour, day, week, month or year. Keep is the number
// of these snapshots to keep; older ones are removed.
type Plan struct {
	Every string `json:"every"`
	Keep  int    `json:"keep"`
}

// Schedule says which snapshots of a volume are taken regularly.
type Schedule []Plan

// periods lists the values of Plan.Every. Each has a length, and a function that names the period
// containing a given time. The names use UTC, so that they stay unique across daylight saving changes.
var periods = []struct {
	every string
	lasts time.Duration
	name  func(time.Time) string
}{
	{"hourly", time.Hour, func(t time.Time) string { return t.Format("2006-01-02T15") }},
	{"daily", 24 * time.Hour, func(t time.Time) string { return t.Format(time.DateOnly) }},
	{"weekly", 7 * 24 * time.Hour, func(t time.Time) string {
		year, week := t.ISOWeek()
		return fmt.Sprintf("%d-W%02d", year, week)
	}},
	{"monthly", 31 * 24 * time.Hour, func(t time.Time) string { return t.Format("2006-01") }},
	{"yearly", 366 * 24 * time.Hour, func(t time.Time) string { return t.Format("2006") }},
}

// ParseSchedule parses a schedule such as hourly:24,daily:7 or 24h,7d. It returns nil for the text "none".
func ParseSchedule(text string) (Schedule, error) {
	if text == "none" {
		return nil, nil
	}
	var out Schedule
	total := 0
	for part := range strings.SplitSeq(text, ",") {
		every, keep, ok := units.ParseRetention(part)
		known := false
		for _, p := range periods {
			known = known || p.every == every
		}
		twice := slices.ContainsFunc(out, func(p Plan) bool { return p.Every == every })
		if !ok || !known || twice {
			return nil, block.Errorf(block.Invalid,
				"%.80q is not a schedule: write how many hourly, daily, weekly, monthly or yearly snapshots to keep, as in hourly:24,daily:7 or 24h,7d, or none",
				text)
		}
		if total += min(keep, MaxScheduled+1); total > MaxScheduled {
			return nil, block.Errorf(block.Invalid, "%q keeps more than %d snapshots, which is the limit of a schedule",
				text, MaxScheduled)
		}
		out = append(out, Plan{every, keep})
	}
	return out, nil
}

// String returns the schedule as ParseSchedule takes it.
func (s Schedule) String() string {
	if len(s) == 0 {
		return "none"
	}
	var out []string
	for _, p := range s {
		out = append(out, fmt.Sprintf("%s:%d", p.Every, p.Keep))
	}
	return strings.Join(out, ",")
}

// taken returns the ready snapshots of a plan, oldest first.
func (s *SnapshotsMeta) taken(plan string) (out []Snapshot) {
	for _, one := range s.Snapshots {
		if one.Plan == plan && one.State == SnapshotReady {
			out = append(out, one)
		}
	}
	return out
}

// Tending is what became of a schedule lately. Times are in seconds since 1970.
type Tending struct {
	// Since is when the schedule was set. It is 0 if an older build did that.
	Since int64 `json:"since,omitempty"`
	// Idle is when the volume's owner last found that nothing has changed since a scheduled snapshot.
	Idle int64 `json:"idle,omitempty"`
	// Failure is why the last attempt to take a snapshot has failed, or empty.
	Failure string `json:"failure,omitempty"`
}

// idle reports whether a volume without an owner is unchanged since a scheduled snapshot.
func (s *SnapshotsMeta) idle(v VolumeMeta) bool {
	// If the newest snapshot is in state SnapshotTaking, its gateway died, and the volume must be attached
	// again to finish it.
	if n := len(s.Snapshots); n > 0 && s.Snapshots[n-1].State == SnapshotTaking {
		return false
	}
	return slices.ContainsFunc(s.Snapshots, func(one Snapshot) bool {
		return one.State == SnapshotReady && one.Epoch != 0 && one.Epoch == v.Epoch
	})
}

// Due returns the snapshots that are due under the schedule of v. The argument owned is true if a gateway
// owns the volume. If it has no owner and nothing was written since a scheduled snapshot, only Firsts are
// due: identical snapshots of an idle volume would push out older ones with different content.
func (s *SnapshotsMeta) Due(v VolumeMeta, owned bool, now time.Time) (out []Snapshot) {
	for _, plan := range s.Schedule {
		for _, p := range periods {
			if p.every != plan.Every {
				continue
			}
			if name := s.nextName(v, p.every, p.every+"-"+p.name(now.UTC())); name != "" {
				out = append(out, Snapshot{Name: name, Plan: p.every, Created: now.Unix()})
			}
		}
	}
	if !owned && s.idle(v) {
		return s.Firsts(out)
	}
	return out
}

// Firsts returns those of the due snapshots whose plan has none yet.
func (s *SnapshotsMeta) Firsts(due []Snapshot) []Snapshot {
	return slices.DeleteFunc(slices.Clone(due), func(one Snapshot) bool { return len(s.taken(one.Plan)) > 0 })
}

// nextName returns the name of a plan's snapshot for a period, or "" if the period has one. Dates only name
// snapshots; which one is the newest follows from the generations (O4).
func (s *SnapshotsMeta) nextName(v VolumeMeta, plan, period string) string {
	of := func(one Snapshot) bool { return one.Name == period || strings.HasPrefix(one.Name, period+".") }
	taken := s.taken(plan)
	n := len(taken)
	// The second case is a clock that is back from the future. One that keeps jumping must not use up the plan.
	if n > 0 && of(taken[n-1]) || n > 1 && of(taken[n-2]) && taken[n-2].Created < taken[n-1].Created {
		return ""
	}
	switch other, there := s.Find(period); {
	case !there || other.State != SnapshotReady:
		return period
	case other.Plan == "": // a user's snapshot of that name counts as the scheduled one
		return ""
	}
	return fmt.Sprintf("%s.%d", period, v.Generation) // a wrong clock has used the name
}

// MarkIdle records that an attachment has ended under that epoch, with the volume as the newest scheduled
// snapshot for which unchanged is true shows it. No further snapshot is then due until the volume is attached
// again. If there is no such snapshot, MarkIdle does nothing.
func MarkIdle(ctx context.Context, s Store, volume block.VolumeID, epoch block.Epoch,
	unchanged func(Snapshot) bool) error {
	all, err := GetSnapshots(ctx, s, volume)
	for _, one := range slices.Backward(all.Snapshots) {
		if one.State == SnapshotReady && unchanged(one) {
			return changeSnapshot(ctx, s, nil, volume, one.ID, func(one *Snapshot) bool {
				one.Epoch = epoch
				return true
			})
		}
	}
	return err
}

// Surplus returns the scheduled snapshots that exceed their plan's Keep. If a plan is removed from the
// schedule, its snapshots stay until somebody removes them.
func (s *SnapshotsMeta) Surplus() (out []Snapshot) {
	for _, plan := range s.Schedule {
		taken := s.taken(plan.Every)
		out = append(out, taken[:max(len(taken)-plan.Keep, 0)]...)
	}
	return out
}

// firstWithin is how soon after SetSchedule the first snapshots must be there.
const firstWithin = 2 * time.Minute

// Overdue returns the plan whose next snapshot is more than one period late, and how late it is. plan
// is empty if there is none. A plan that has never taken one is overdue, too (O3), with a late of 0. So is one
// that fails while its newest snapshot is dated in the future.
func (s *SnapshotsMeta) Overdue(v VolumeMeta, owned bool, now time.Time) (plan string, late time.Duration) {
	ago := func(seconds int64) time.Duration { return now.Sub(time.Unix(seconds, 0)) }
	fails := s.Tended.Failure != ""
	for _, due := range s.Due(v, owned, now) {
		taken := s.taken(due.Plan)
		if len(taken) == 0 {
			if fails || ago(s.Tended.Since).Abs() > firstWithin {
				return due.Plan, 0
			}
			continue
		}
		for _, p := range periods {
			if p.every != due.Plan {
				continue
			}
			age := ago(taken[len(taken)-1].Created)
			if idle := ago(s.Tended.Idle); idle > -p.lasts && idle < age {
				age = max(0, idle)
			}
			if age > 2*p.lasts && age-p.lasts > late {
				plan, late = p.every, age-p.lasts
			} else if age < 0 && fails && plan == "" {
				plan = p.every
			}
		}
	}
	return plan, late
}

// SetSchedule changes the schedule of a volume. Kinds of errors: NotFound; Unsupported if a node
// does not know snapshots.
func SetSchedule(ctx context.Context, s Store, volume block.VolumeID, to Schedule, now time.Time) error {
	_, err := setPolicy(ctx, s, Policy{Schedule: &ScheduleChange{To: to, At: now.Unix()}},
		func() (VolumeMeta, KV, error) { return readVolume(ctx, s, volume) })
	return err
}

// require returns an error of kind Unsupported unless the whole cluster can keep the schedule.
func (s Schedule) require(ctx context.Context, store Store) error {
	switch {
	case len(s) == 0:
		return nil
	case slices.ContainsFunc(s, func(p Plan) bool { return p.Every == "yearly" }):
		return Require(ctx, store, feature.YearlySnapshots)
	}
	return Require(ctx, store, feature.Snapshots)
}

// maxFailure bounds Tending.Failure, in bytes.
const maxFailure = 512

// Tend records Tending.Idle and Tending.Failure of a volume that has a schedule.
func Tend(ctx context.Context, s Store, volume block.VolumeID, idle int64, failure string) error {
	return changeSchedule(ctx, s, volume, func(all *SnapshotsMeta) {
		if len(all.Schedule) > 0 {
			all.Tended.Idle, all.Tended.Failure = idle, strings.ToValidUTF8(failure[:min(len(failure), maxFailure)], "")
		}
	})
}

func changeSchedule(ctx context.Context, s Store, volume block.VolumeID, change func(*SnapshotsMeta)) error {
	return attempt(ctx, "change the schedule", func() (bool, error) {
		v, vkv, err := readVolume(ctx, s, volume)
		if err != nil {
			return false, err
		}
		if v.State == Deleting {
			return false, block.Errorf(block.NotFound, "volume %q is being deleted", v.Name)
		}
		kv, err := s.Get(ctx, SnapshotsKey(volume))
		if err != nil {
			return false, err
		}
		all, err := DecodeSnapshots(kv)
		if err != nil {
			return false, err
		}
		schedule, tended := all.Schedule, all.Tended
		if change(&all); slices.Equal(schedule, all.Schedule) && tended == all.Tended {
			return true, nil
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(vkv)}, Then: []Op{all.put()}})
		return r.Succeeded, err
	})
}
