package units

import (
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

func TestAge(t *testing.T) {
	for text, want := range map[string]struct {
		d     time.Duration
		shown string
	}{
		"12h": {12 * time.Hour, "12h"}, "7d": {7 * day, "7d"}, "4w": {28 * day, "28d"}, "1.5D": {36 * time.Hour, "36h"},
		" 90m ": {90 * time.Minute, "1h30m"}, "1m": {time.Minute, "1m"}, "never": {time.Duration(Never), "never"},
		"10h": {10 * time.Hour, "10h"}, "10m": {10 * time.Minute, "10m"}, "90s": {90 * time.Second, "1m30s"},
	} {
		var a Age
		if err := a.Set(text); err != nil || time.Duration(a) != want.d || a.String() != want.shown {
			t.Errorf("%q: %v (%s), %v", text, time.Duration(a), &a, err)
		}
		var again Age
		if err := again.Set(a.String()); err != nil || again != a {
			t.Errorf("%q is shown as %s, which is %v, %v", text, &a, time.Duration(again), err)
		}
	}
	for text, want := range map[string]string{
		"0": "write never", "0d": "write never", "0s": "write never", "59s": "at least 1m,", "-7d": "at least",
		"7": "12h, 7d or 4w", "d": "12h, 7d or 4w", "soon": "or never", "": "or never", "NaNd": "or never",
		"20000w": "12h, 7d or 4w", "-20000w": "12h, 7d or 4w", "99999999999999999999d": "12h, 7d or 4w",
	} {
		a := Week
		if err := a.Set(text); block.KindOf(err) != block.Invalid || !strings.Contains(err.Error(), want) || a != Week {
			t.Errorf("%q: %v, %v; want %q", text, time.Duration(a), err, want)
		}
	}
}
