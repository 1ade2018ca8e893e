package backup

import (
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// clocks are the layouts of a date without its zone, with the length of time that each names. 0 is a day.
var clocks = map[string]time.Duration{
	time.DateOnly: 0, "2006-01-02 15:04": time.Minute, "2006-01-02T15:04": time.Minute,
	time.DateTime: time.Second, "2006-01-02T15:04:05": time.Second, "20060102T150405": time.Second,
}

// zones are the layouts of what may follow such a date.
var zones = []string{"", "Z07:00", "Z0700", "Z07", " Z07:00", " Z0700", " Z07", " -0700 MST", " MST"}

// until returns the last instant of the period that date names. For an empty date it returns a time in the far future.
func until(date string, zone *time.Location) (time.Time, error) {
	if date == "" {
		return time.Unix(1<<40, 0), nil
	}
	_, next, err := parseDate(date, zone)
	return next.Add(-time.Nanosecond), err
}

// parseDate returns the beginning of the day, minute or second that date names, and that of the next one. A date
// without a zone is in the given one.
func parseDate(date string, zone *time.Location) (begin, next time.Time, err error) {
	for layout, length := range clocks {
		for _, suffix := range zones {
			at, err := time.ParseInLocation(layout+suffix, strings.TrimSpace(date), zone)
			if err != nil {
				continue
			}
			// Package time takes an abbreviation that is not of the local zone for UTC.
			if name, _ := at.Zone(); suffix == " MST" && at.Location() != zone && name != "UTC" && name != "GMT" {
				return begin, next, block.Errorf(block.Invalid,
					"%q: %s is not this machine's time zone: write its offset instead, such as +01:00", date, name)
			}
			if length == 0 { // a day has 23 or 25 hours when the clocks change
				length = at.AddDate(0, 0, 1).Sub(at)
			}
			if later := at.Add(time.Hour); suffix == "" && later.Format(time.DateTime) == at.Format(time.DateTime) {
				at = later // the hour comes twice when the clocks go back
			}
			begin = at.Truncate(time.Second)
			return begin, begin.Add(length), nil
		}
	}
	return begin, next, block.Errorf(block.Invalid,
		"%q is no date: write it as 2026-12-24, '2026-12-24 03:00' or 2026-12-24T03:00:00Z", date)
}
