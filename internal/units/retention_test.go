package units

import (
	"fmt"
	"testing"
)

func TestParseRetention(t *testing.T) {
	for rule, want := range map[string]string{
		"7d": "daily:7", "daily:7": "daily:7", " 7 Days ": "daily:7", "7 daily": "daily:7", "24h": "hourly:24",
		"12m": "monthly:12", "12mo": "monthly:12", "weekly: 4": "weekly:4", "yearly:2": "yearly:2",
		"": "", "7": "", "d": "", "0d": "", "daily:0": "", "daily:-1": "", "daily:": "", "7ms": "", "7min": "",
		"daily:7d": "", "99999999999999999999d": "",
	} {
		got := ""
		if period, count, ok := ParseRetention(rule); ok {
			got = fmt.Sprintf("%s:%d", period, count)
		}
		if got != want {
			t.Errorf("%q is %q, want %q", rule, got, want)
		}
	}
}

func FuzzParseRetention(f *testing.F) {
	f.Add("7d")
	f.Add("daily:7")
	f.Fuzz(func(t *testing.T, rule string) {
		period, count, ok := ParseRetention(rule)
		if !ok {
			return
		}
		if p, n, ok := ParseRetention(fmt.Sprintf("%s:%d", period, count)); !ok || p != period || n != count {
			t.Errorf("%q does not read back", rule)
		}
	})
}
