package backup

import (
	"testing"
	"time"
)

// TestUntilWithZones checks that every form in which Firn prints a time names that time.
func TestUntilWithZones(t *testing.T) {
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		t.Fatal(err)
	}
	for want, texts := range map[string][]string{
		"12-24 02:00:37": {"20261224T020037Z", "2026-12-24T02:00:37.25Z", "2026-12-24 02:00:37 UTC",
			"2026-12-24 03:00:37 CET", "2026-12-24 03:00:37 +0100 CET", "2026-12-23T21:00:37-05:00",
			"2026-12-24 02:00:37Z", " 2026-12-24 03:00:37\r"},
		"12-24 02:00:59": {"2026-12-24 03:00 +01:00", "2026-12-24 03:00 CET", "2026-12-24T02:00Z", "2026-12-24 06:00 +04",
			"2026-12-24 07:45 +0545"},
		"12-24 23:59:59": {"2026-12-24 UTC"},
		"10-25 01:30:59": {"2026-10-25 02:30", "2026-10-25 02:30 CET"},
		"10-25 00:30:59": {"2026-10-25 02:30 CEST"},
	} {
		for _, text := range texts {
			if at, err := until(text, berlin); err != nil || at.UTC().Format("01-02 15:04:05") != want {
				t.Errorf("%q is %v, %v; want %s UTC", text, at, err, want)
			}
		}
	}
	if at, err := until("2026-12-24 03:00 PST", berlin); err == nil {
		t.Errorf("an unknown zone is taken as %v", at)
	}
}

func FuzzUntil(f *testing.F) {
	f.Add("2026-12-24 03:00 +01:00")
	f.Fuzz(func(t *testing.T, text string) {
		if at, err := until(text, time.UTC); err == nil && text != "" && at.Nanosecond() != 999999999 {
			t.Errorf("%q is %v, which ends no second", text, at)
		}
	})
}
