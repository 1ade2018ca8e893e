package clock

import "time"

// Stopwatch adds up the time for which a condition holds. The zero value is stopped.
type Stopwatch struct {
	running bool
	since   Instant
	total   time.Duration
}

// Set starts or stops the watch. It reads c only if that is a change.
func (s *Stopwatch) Set(c Clock, running bool) {
	if running != s.running {
		now := c.Now()
		*s = Stopwatch{running: running, since: now, total: s.Total(now)}
	}
}

// Total returns for how long the watch has run.
func (s *Stopwatch) Total(now Instant) time.Duration {
	if s.running {
		return s.total + max(0, now.Sub(s.since))
	}
	return s.total
}
