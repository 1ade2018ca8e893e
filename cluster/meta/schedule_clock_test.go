package meta_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A wrong clock neither stops a schedule, nor changes which snapshots are the newest (O4).
func TestScheduleWithAWrongClock(t *testing.T) {
	for _, c := range []struct {
		name string
		days []int // what the clock says, as a day of March
		kept string
	}{
		{"a year ahead", []int{1, 2, 367, 2, 3, 4}, "[2027-03-02 2026-03-03 2026-03-04]"},
		{"a year behind", []int{1, 2, -363, 2, 3}, "[2025-03-02 2026-03-02.4 2026-03-03]"},
		{"the date arrives", []int{1, 3, 1, 2, 3}, "[2026-03-03 2026-03-02 2026-03-03.4]"},
		{"the clock keeps jumping", []int{1, 2, 367, 2, 367, 2, 367, 2}, "[2026-03-01 2026-03-02 2027-03-02]"},
	} {
		s, v := meta.SnapshotsMeta{Schedule: meta.Schedule{{Every: "daily", Keep: 3}}}, meta.VolumeMeta{Generation: 1}
		for _, day := range c.days {
			for _, one := range s.Due(v, true, time.Date(2026, 3, day, 12, 0, 0, 0, time.UTC)) {
				if _, there := s.Find(one.Name); there {
					t.Fatalf("%s: %s is due, and cannot be taken", c.name, one.Name)
				}
				one.State, one.Generation = meta.SnapshotReady, v.Generation
				s.Snapshots, v.Generation = append(s.Snapshots, one), v.Generation+1
			}
			old := s.Surplus()
			s.Snapshots = slices.DeleteFunc(s.Snapshots,
				func(one meta.Snapshot) bool { return slices.Contains(old, one) })
		}
		var kept []string
		for _, one := range s.Snapshots {
			kept = append(kept, one.Name[len("daily-"):])
		}
		if fmt.Sprint(kept) != c.kept {
			t.Errorf("%s: %v, want %s", c.name, kept, c.kept)
		}
	}
}

func TestOverdue(t *testing.T) {
	now := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	ago := func(d time.Duration) int64 { return now.Add(-d).Unix() }
	taken := func(d time.Duration) []meta.Snapshot {
		return []meta.Snapshot{{Name: "hourly-x", Plan: "hourly", State: meta.SnapshotReady, Created: ago(d)}}
	}
	const year = 365 * 24 * time.Hour
	for _, c := range []struct {
		name      string
		snapshots []meta.Snapshot
		tended    meta.Tending
		overdue   bool
	}{
		{"a new schedule", nil, meta.Tending{Since: ago(time.Second)}, false},
		{"a new one that fails", nil, meta.Tending{Since: ago(time.Second), Failure: "no"}, true},
		{"one that nobody keeps", nil, meta.Tending{Since: ago(time.Hour)}, true},
		{"one of an older build", nil, meta.Tending{}, true},
		{"one from the future", nil, meta.Tending{Since: ago(-year)}, true},
		{"an old snapshot", taken(year), meta.Tending{}, true},
		{"an idle volume", taken(year), meta.Tending{Idle: ago(time.Hour)}, false},
		{"one that was idle", taken(year), meta.Tending{Idle: ago(3 * time.Hour)}, true},
		{"idle in the future", taken(year), meta.Tending{Idle: ago(-year)}, true},
		{"a failure after a snapshot from the future", taken(-year), meta.Tending{Failure: "no"}, true},
	} {
		s := meta.SnapshotsMeta{Schedule: meta.Schedule{{Every: "hourly", Keep: 3}}, Snapshots: c.snapshots,
			Tended: c.tended}
		if plan, _ := s.Overdue(meta.VolumeMeta{}, true, now); (plan != "") != c.overdue {
			t.Errorf("%s: %q is overdue", c.name, plan)
		}
	}
}

func TestExpendableWithAWrongClock(t *testing.T) {
	s := meta.SnapshotsMeta{Volume: block.VolumeID{1}}
	for i, created := range []int64{50, 9000, 60, 1, 70} {
		s.Snapshots = append(s.Snapshots, meta.Snapshot{Generation: block.Generation(i + 1), Created: created,
			Expendable: true, State: meta.SnapshotReady})
	}
	all, _ := meta.Expendable([]meta.SnapshotsMeta{s})
	for i, one := range all {
		if int(one.Generation) != i+1 {
			t.Errorf("generation %d is number %d to go", one.Generation, i+1)
		}
	}
}
