package console

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// Age is a flag value: how long data must go unwritten to become cold. It accepts the syntax of
// time.ParseDuration, a number of days or weeks, or "never".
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

// Set implements pflag.Value.
func (a *Age) Set(text string) error {
	text = strings.ToLower(strings.TrimSpace(text))
	if text == "never" {
		*a = Never
		return nil
	}
	d, err := time.ParseDuration(text)
	for unit, length := range map[string]time.Duration{"d": day, "w": time.Duration(Week)} {
		if number, ok := strings.CutSuffix(text, unit); ok {
			var n float64
			if n, err = strconv.ParseFloat(number, 64); err == nil && math.Abs(n) >= float64(math.MaxInt64/length) {
				err = strconv.ErrRange
			}
			d = time.Duration(n * float64(length))
		}
	}
	least := minAge
	switch {
	case err != nil:
		return block.Errorf(block.Invalid, "%q is not a time; write it as 12h, 7d or 4w, or never", text)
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
