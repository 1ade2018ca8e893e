package meta_test

import (
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

func TestParseSchedule(t *testing.T) {
	for _, text := range []string{"none", "hourly:24,daily:7", "weekly:1,monthly:12"} {
		if s, err := meta.ParseSchedule(text); err != nil || s.String() != text {
			t.Errorf("%s: %v %v", text, s, err)
		}
	}
	for _, text := range []string{"", "hourly", "hourly:0", "hourly:-1", "minutely:1", "daily:2,daily:3", "hourly:24,",
		"hourly:90,daily:11", "hourly:9223372036854775807,daily:2"} {
		if s, err := meta.ParseSchedule(text); block.KindOf(err) != block.Invalid {
			t.Errorf("%q: %v %v", text, s, err)
		}
	}
}

// TestSchedule lets three days pass. Each due snapshot is taken, and what is not kept is removed.
func TestSchedule(t *testing.T) {
	s := meta.SnapshotsMeta{Schedule: meta.Schedule{{Every: "hourly", Keep: 3}, {Every: "daily", Keep: 2}}}
	v := meta.VolumeMeta{Epoch: 5}
	begin := time.Date(2026, 12, 30, 21, 50, 0, 0, time.UTC)
	step := func(now time.Time, owned bool) int {
		due := s.Due(v, owned, now)
		if len(due) > 0 && !owned {
			v.Epoch++ // it is attached for the snapshots
		}
		for _, one := range due {
			if one.State = meta.SnapshotReady; !owned {
				one.Epoch = v.Epoch
			}
			s.Snapshots = append(s.Snapshots, one)
		}
		for _, one := range s.Surplus() {
			for i := range s.Snapshots {
				if s.Snapshots[i].Name == one.Name {
					s.Snapshots[i].State = meta.SnapshotRemoving
				}
			}
		}
		return len(due)
	}
	taken := 0
	for at := begin; at.Before(begin.Add(72 * time.Hour)); at = at.Add(time.Minute) {
		taken += step(at, true)
	}
	var kept []string
	for _, one := range s.Snapshots {
		if one.State == meta.SnapshotReady {
			kept = append(kept, one.Name)
		}
	}
	want := "[daily-2027-01-01 daily-2027-01-02" +
		" hourly-2027-01-02T19 hourly-2027-01-02T20 hourly-2027-01-02T21]"
	if got := fmt.Sprint(kept); taken != 73+4 || got != want {
		t.Errorf("%d taken; %s, want %s", taken, got, want)
	}

	// Nobody uses the volume any more. What was written after the last snapshot gets into one more.
	// Then they stay as they are.
	if n := step(begin.Add(73*time.Hour), false); n != 1 {
		t.Errorf("%d snapshots of what was written last", n)
	}
	later := begin.Add(200 * time.Hour)
	if n := step(later, false); n != 0 {
		t.Errorf("%d snapshots of an unchanged volume", n)
	}
	if plan, _ := s.Overdue(v, false, later); plan != "" {
		t.Errorf("overdue: %s, of an unchanged volume", plan)
	}
	if plan, late := s.Overdue(v, true, later); plan != "hourly" || late < 100*time.Hour {
		t.Errorf("overdue: %q by %v", plan, late)
	}
	// Somebody wrote meanwhile.
	if v.Epoch++; step(later, false) != 2 {
		t.Error("a volume that was in use has no new snapshots")
	}
}

func TestSetSchedule(t *testing.T) {
	f := newFixture(t, 1)
	v := f.ready("demo")
	err := meta.SetSchedule(ctx, f.s, v.ID, meta.Schedule{{Every: "daily", Keep: 7}}, time.Now())
	f.want(err, block.Unsupported, "older build")
	r := f.registration(1, 1)
	r.Node.Level = feature.Snapshots.GroupLevel()
	_, err = meta.RegisterNode(ctx, f.s, r, f.lease(time.Hour))
	f.ok(err)
	err = meta.SetSchedule(ctx, f.s, v.ID, meta.Schedule{{Every: "daily", Keep: 7}}, time.Now())
	f.ok(err)
	all, err := meta.GetSnapshots(ctx, f.s, v.ID)
	f.ok(err)
	if all.Schedule.String() != "daily:7" || len(all.Due(v, true, time.Now())) != 1 {
		t.Fatalf("%+v", all)
	}
	err = meta.SetSchedule(ctx, f.s, v.ID, nil, time.Now())
	f.ok(err)
	if kv, err := f.s.Get(ctx, meta.SnapshotsKey(v.ID)); err != nil || kv.Exists() {
		t.Fatal("a volume without snapshots and schedule keeps its key", err)
	}
}
