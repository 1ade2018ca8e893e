package meta

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// MaxScheduled bounds the snapshots that the schedule of a volume keeps. The rest of MaxSnapshots is
// for those that users ask for.
const MaxScheduled = 100

// Plan is one part of a schedule. It takes one snapshot every hour, day, week or month. Keep is the number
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
}

// ParseSchedule parses a schedule such as hourly:24,daily:7. It returns nil for the text "none".
func ParseSchedule(text string) (Schedule, error) {
	if text == "none" {
		return nil, nil
	}
	var out Schedule
	total := 0
	for part := range strings.SplitSeq(text, ",") {
		every, count, _ := strings.Cut(part, ":")
		keep, err := strconv.Atoi(count)
		known := false
		for _, p := range periods {
			known = known || p.every == every
		}
		twice := slices.ContainsFunc(out, func(p Plan) bool { return p.Every == every })
		if err != nil || !known || twice || keep < 1 {
			return nil, block.Errorf(block.Invalid,
				"%.80q is not a schedule: write how many hourly, daily, weekly or monthly snapshots to keep, as in hourly:24,daily:7, or none",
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

// Due returns the snapshots that are due under the schedule of v. The argument owned is true if a gateway
// owns the volume. No snapshot is due if the volume has no owner and nothing was written since the newest
// snapshot: identical snapshots of an idle volume would push out older ones with different content.
func (s *SnapshotsMeta) Due(v VolumeMeta, owned bool, now time.Time) (out []Snapshot) {
	now = now.UTC()
	// A newest snapshot in state SnapshotTaking does not count. Its gateway died, and the volume must be
	// attached again to finish it.
	if n := len(s.Snapshots); n > 0 && !owned && s.Snapshots[n-1].Epoch == v.Epoch &&
		s.Snapshots[n-1].State != SnapshotTaking {
		return nil
	}
	for _, plan := range s.Schedule {
		for _, p := range periods {
			if p.every != plan.Every {
				continue
			}
			name := p.every + "-" + p.name(now)
			taken := s.taken(p.every)
			if n := len(taken); n > 0 && taken[n-1].Name == name {
				continue
			}
			out = append(out, Snapshot{Name: name, Plan: p.every, Created: now.Unix()})
		}
	}
	return out
}

// MarkIdle records that the attachment that took a snapshot, under that epoch, has ended without changing the
// volume. No further snapshot is then due until the volume is attached again.
func MarkIdle(ctx context.Context, s Store, volume, id block.VolumeID, epoch block.Epoch) error {
	return changeSnapshot(ctx, s, nil, volume, id, func(one *Snapshot) bool {
		one.Epoch = epoch
		return true
	})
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

// Overdue returns the plan whose next snapshot is more than one period late, and how late it is. plan
// is empty if there is none.
func (s *SnapshotsMeta) Overdue(v VolumeMeta, owned bool, now time.Time) (plan string, late time.Duration) {
	for _, due := range s.Due(v, owned, now) {
		taken := s.taken(due.Plan)
		if len(taken) == 0 {
			continue // the schedule is new
		}
		for _, p := range periods {
			age := now.Sub(time.Unix(taken[len(taken)-1].Created, 0))
			if p.every == due.Plan && age > 2*p.lasts && age-p.lasts > late {
				plan, late = p.every, age-p.lasts
			}
		}
	}
	return plan, late
}

// SetSchedule changes the schedule of a volume. Kinds of errors: NotFound; Unsupported if a node
// does not know snapshots.
func SetSchedule(ctx context.Context, s Store, name string, to Schedule) (VolumeMeta, error) {
	if len(to) > 0 {
		if err := checkSnapshotNodes(ctx, s); err != nil {
			return VolumeMeta{}, err
		}
	}
	var out VolumeMeta
	err := attempt(ctx, "change the schedule", func() (bool, error) {
		v, vkv, err := findVolume(ctx, s, name)
		if err != nil {
			return false, err
		}
		kv, err := s.Get(ctx, SnapshotsKey(v.ID))
		if err != nil {
			return false, err
		}
		all, err := DecodeSnapshots(kv)
		if err != nil {
			return false, err
		}
		out, all.Schedule = v, to
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(vkv)}, Then: []Op{all.put()}})
		return r.Succeeded, err
	})
	return out, err
}
