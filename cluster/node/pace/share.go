package pace

import (
	"math"
	"time"

	"firn.io/firn/internal/clock"
)

const (
	// loadMemory is about how long a Load takes to forget clients that have left. It notices new ones at once.
	loadMemory = time.Second
	// headroom is how much time background work leaves free, as a multiple of the clients' load. A client
	// with one request in flight is at the disk for only a part of its time, yet loses what others take there.
	headroom = 3
)

// Load is the fraction of the time in which clients wait for a disk. It needs no model of the disk: if
// background work makes clients wait longer, the load rises, and the work gets less time.
type Load struct {
	fraction float64
	waited   time.Duration
	at       clock.Instant
}

// Sample takes the total time for which clients have waited so far.
func (l *Load) Sample(now clock.Instant, waited time.Duration) {
	if passed := now.Sub(l.at); l.at != 0 && passed > 0 {
		latest := max(0, min(1, float64(waited-l.waited)/float64(passed)))
		l.fraction = max(latest, latest+(l.fraction-latest)*fade(passed, loadMemory))
	}
	l.at, l.waited = now, waited
}

// Fraction returns the load, from 0 to 1.
func (l *Load) Fraction() float64 { return l.fraction }

// Spare returns the share of the time that background work may take: from least to 1.
func (l *Load) Spare(least float64) float64 { return max(least, 1-headroom*l.fraction) }

// fade returns the weight that is left of a measurement after some time.
func fade(passed, memory time.Duration) float64 { return math.Exp(-float64(passed) / float64(memory)) }

// Split returns the share for each of n independent jobs, such that at least one of them runs for the given
// share of the time. A share of 1 stays 1.
func Split(share float64, n int) float64 { return 1 - math.Pow(1-share, 1/float64(max(1, n))) }

const (
	// dutySlice is how far a job may get ahead of its share before it rests. Shorter rests would keep emptying
	// its pipeline.
	dutySlice = 5 * time.Millisecond
	// maxRest bounds a rest, so that one slow call does not stop a job for long.
	maxRest = 2 * time.Second
)

// Duty holds a job to a share of the time. The zero Duty is idle and may work.
type Duty struct {
	working bool
	ahead   time.Duration // of its share
	at      clock.Instant
}

// Set records whether the job has work in flight from now on. share, which is above 0, applies to the time
// since the last call. Set returns for how long the job must begin nothing new.
func (d *Duty) Set(now clock.Instant, working bool, share float64) (rest time.Duration) {
	passed := now.Sub(d.at)
	if d.working {
		d.ahead += passed
	}
	d.ahead = max(0, min(d.ahead-time.Duration(share*float64(passed)), time.Duration(share*float64(maxRest))))
	d.at, d.working = now, working
	if d.ahead < dutySlice {
		return 0
	}
	return time.Duration(float64(d.ahead) / share)
}

const (
	// speedMemory is about how far back a Speed looks.
	speedMemory = 30 * time.Second
	// maxEstimate bounds an estimate of the time left.
	maxEstimate = 10 * 365 * 24 * time.Hour
)

// Speed is the recent rate of a job, in any unit. The first Add starts its time.
type Speed struct {
	done, seconds float64
	at            clock.Instant
}

// Add records what was done since the last call.
func (s *Speed) Add(now clock.Instant, done int64) {
	if s.at != 0 {
		passed := now.Sub(s.at)
		kept := fade(passed, speedMemory)
		s.done, s.seconds = s.done*kept+float64(done), s.seconds*kept+passed.Seconds()
	}
	s.at = now
}

// Takes estimates the time for the work that is left. It returns 0 if the rate is not known yet.
func (s *Speed) Takes(left int64) time.Duration {
	if s.done == 0 {
		return 0
	}
	return time.Duration(min(maxEstimate.Seconds(), float64(left)*s.seconds/s.done) * float64(time.Second))
}
