package units

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// Age is a flag value: how long data must go unwritten to become cold. It accepts the syntax of
// time.ParseDuration, a number with one of timeUnits, or "never".
type Age time.Duration

const (
	day = 24 * time.Hour
	// Week is 7 days.
	Week = Age(7 * day)
	// Never is an age that no data reach.
	Never Age = math.MaxInt64
	// minAge is the smallest valid Age. It bounds how often nodes have to sample the age of their data.
	minAge = Age(time.Minute)
)

// timeUnits holds the units that time.ParseDuration lacks. Those of three letters or more may end in s.
var timeUnits = map[string]time.Duration{
	"sec": time.Second, "second": time.Second, "min": time.Minute, "minute": time.Minute, "hour": time.Hour,
	"d": day, "day": day, "w": 7 * day, "week": 7 * day, "mo": 30 * day, "month": 30 * day,
	"y": 365 * day, "year": 365 * day,
}

var numberAndUnit = regexp.MustCompile(`^([-+]?[0-9.]+) *([a-z]{3,}?|[a-z]{1,2}\b)s?$`)

// ParseTime parses a length of time in lower case. The unit m is minutes.
func ParseTime(text string) (time.Duration, error) {
	m := numberAndUnit.FindStringSubmatch(text)
	if m == nil {
		return time.ParseDuration(text)
	}
	length, ok := timeUnits[m[2]]
	if !ok {
		return time.ParseDuration(m[1] + strings.TrimLeft(text[len(m[1]):], " "))
	}
	n, err := strconv.ParseFloat(m[1], 64)
	if err == nil && math.Abs(n) >= float64(math.MaxInt64/length) {
		err = strconv.ErrRange
	}
	return time.Duration(n * float64(length)), err
}

var bareMinutes = regexp.MustCompile(`^([0-9.]+) *[mM]$`)

// Minutes spells out a time such as 6m, which could be read as months. It returns "" for all other texts.
func Minutes(text string) string {
	switch m := bareMinutes.FindStringSubmatch(strings.TrimSpace(text)); {
	case m == nil:
		return ""
	case m[1] == "1":
		return "1 minute"
	default:
		return m[1] + " minutes"
	}
}

// Age returns a. It marks the flags that take an Age, also if their type embeds one.
func (a *Age) Age() Age { return *a }

// NotMonths returns a note for somebody who wrote an Age such as 6m after prefix. It is empty for all other texts.
func NotMonths(prefix, written string) string {
	if Minutes(written) == "" {
		return ""
	}
	number := strings.Trim(written, " mM")
	return fmt.Sprintf("%s%s is %s: write %smo for months, or %[4]smin to leave no doubt", prefix, written,
		Minutes(written), number)
}

// Set implements pflag.Value.
func (a *Age) Set(text string) error {
	text = strings.ToLower(strings.TrimSpace(text))
	if text == "never" {
		*a = Never
		return nil
	}
	d, err := ParseTime(text)
	least := minAge
	switch {
	case err != nil:
		return block.Errorf(block.Invalid, "%q is not a time; write it as 12h, 7d or 4w, 30min or 6mo, or never", text)
	case d == 0:
		return block.Errorf(block.Invalid,
			"0 would move data that are still being written; write never to move data only by `firn tier now`, or give at least %v", &least)
	case d < time.Duration(minAge):
		return block.Errorf(block.Invalid, "%s is too short: give at least %v, or never", text, &least)
	}
	*a = Age(d)
	return nil
}

func (a *Age) String() string {
	d := time.Duration(*a)
	switch {
	case *a == Never:
		return "never"
	case d > 0 && d%day == 0:
		return fmt.Sprintf("%dd", d/day)
	}
	text := d.String()
	for _, part := range []string{"m0s", "h0m"} { // 12h0m0s is 12h
		if strings.HasSuffix(text, part) {
			text = text[:len(text)-2]
		}
	}
	return text
}

// Type implements pflag.Value.
func (a *Age) Type() string { return "TIME" }
