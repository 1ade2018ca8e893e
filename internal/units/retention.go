package units

import (
	"strconv"
	"strings"
)

// periods maps the spellings of a period, without a plural s, to its adjective.
var periods = map[string]string{
	"h": "hourly", "hour": "hourly", "hourly": "hourly",
	"d": "daily", "day": "daily", "daily": "daily",
	"w": "weekly", "week": "weekly", "weekly": "weekly",
	"m": "monthly", "mo": "monthly", "month": "monthly", "monthly": "monthly",
	"y": "yearly", "year": "yearly", "yearly": "yearly",
}

// ParseRetention parses one rule of a schedule of snapshots or of a policy for backups: 7d, "7 days" or daily:7.
// period is hourly, daily, weekly, monthly or yearly, and count is at least 1. The letter m means months.
func ParseRetention(rule string) (period string, count int, ok bool) {
	rule = strings.ToLower(strings.TrimSpace(rule))
	unit, number, found := strings.Cut(rule, ":")
	if !found {
		unit = strings.TrimLeft(rule, "0123456789")
		number = strings.TrimSuffix(rule, unit)
	}
	if unit = strings.TrimSpace(unit); len(unit) > len("mos") {
		unit = strings.TrimSuffix(unit, "s") // not of ms
	}
	count, err := strconv.Atoi(strings.TrimSpace(number))
	period = periods[unit]
	return period, count, err == nil && count > 0 && period != ""
}
