package backup

import (
	"testing"
	"time"

	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// TestPick: an id or a date names exactly one backup, never the nearest one.
func TestPick(t *testing.T) {
	zone := time.FixedZone("east", 3600)
	at := func(day, hour, second int) time.Time { return time.Date(2026, 12, day, hour, 0, second, 0, zone) }
	all := []store.Entry{{ID: store.ID{0xa1}, Taken: at(23, 3, 5)}, {ID: store.ID{0xa2}, Taken: at(24, 3, 5)},
		{ID: store.ID{0xa3}, Taken: at(24, 15, 5)}, {ID: store.ID{0xa4}, Taken: at(24, 15, 59)}}
	for word, want := range map[string]int{"a1000000": 0, all[3].ID.String(): 3, "2026-12-23": 0, "2026-12-24 03:00": 1,
		"2026-12-24 15:00:59": 3, "2026-12-24T14:00:05Z": 2, "20261224T140005Z": 2,
		"2026-12-23 +01:00": 0, "2026-12-24T03:00+01:00": 1} {
		if e, err := pick(all, word, zone); err != nil || e.ID != all[want].ID {
			t.Errorf("%s picks %s: %v", word, e.ID, err)
		}
	}
	for word, want := range map[string]block.Kind{"": block.NotFound, "a1": block.NotFound,
		"2026-12-25":       block.NotFound,
		"2026-12-23 23:59": block.NotFound, "20261223T120000Z": block.NotFound,
		"2026-12-24": block.Invalid, "2026-12-24 15:00": block.Invalid} {
		if e, err := pick(all, word, zone); err == nil || block.KindOf(err) != want {
			t.Errorf("%q picks %s: %v", word, e.ID, err)
		}
	}
}

// TestPolicy: repeated flags add up, and the words say what m means.
func TestPolicy(t *testing.T) {
	const want = "7 daily, 4 weekly, 12 monthly, all of the last 6 months"
	if keep, err := ParsePolicy([]string{"7d", "4w,12m"}, []string{"6m"}); err != nil || keep.String() != want {
		t.Errorf("the policy is %q: %v", keep, err)
	}
	for _, f := range []struct{ keep, within []string }{{}, {keep: []string{"7d", ""}}, {within: []string{"7d,4w"}},
		{within: []string{"90min"}}} {
		if keep, err := ParsePolicy(f.keep, f.within); err == nil {
			t.Errorf("%v and %v are taken as %q", f.keep, f.within, keep)
		}
	}
}
