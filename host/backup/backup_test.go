package backup

import (
	"context"
	"errors"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

// TestUntil: a date stands for all of its length, so that what `firn backup ls` prints finds the backup.
func TestUntil(t *testing.T) {
	taken := time.Date(2026, 12, 24, 3, 0, 37, 0, time.Local)
	for _, text := range []string{"", "2026-12-24", taken.Format(minutes), "2026-12-24T03:00", "2026-12-24 03:00:37",
		taken.UTC().Format(time.RFC3339), taken.Format(time.RFC3339)} {
		if at, err := until(text, time.Local); err != nil || at.Before(taken) {
			t.Errorf("%q is %v, %v", text, at, err)
		}
	}
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		t.Fatal(err)
	}
	if at, err := until("2026-03-29", berlin); err != nil || at.Format(time.DateTime) != "2026-03-29 23:59:59" {
		t.Errorf("a day of 23 hours ends at %v, %v", at, err)
	}
	for _, text := range []string{"2026-12-23", "2026-12-24 02:59", "2026-12-24 03:00:36"} {
		if at, err := until(text, time.Local); err != nil || !at.Before(taken) {
			t.Errorf("%q is %v, %v", text, at, err)
		}
	}
	for _, text := range []string{"monday", "24.12.2026", "2026-13-01", "03:00"} {
		if _, err := until(text, time.Local); err == nil {
			t.Errorf("%q is taken", text)
		}
	}
}

// TestInTurn: a backup waits its turn while other snapshots of the volume are taken, up to a limit. Any
// other error ends it at once.
func TestInTurn(t *testing.T) {
	busy := block.Errorf(block.Busy, "another snapshot is being taken")
	for _, c := range []struct {
		name         string
		busy, paused int
		last         error
	}{
		{"at once", 0, 0, nil}, {"after two others", 2, 2, nil}, {"never", 1 << 20, turns - 1, busy},
		{"full", 1, 1, block.Errorf(block.NoSpace, "full")},
	} {
		tries, paused := 0, 0
		err := inTurn(t.Context(), func(context.Context, time.Duration) error { paused++; return nil }, func() error {
			if tries++; tries <= c.busy {
				return busy
			}
			return c.last
		})
		if !errors.Is(err, c.last) || paused != c.paused {
			t.Errorf("%s: %d pauses, want %d: %v", c.name, paused, c.paused, err)
		}
	}
}
