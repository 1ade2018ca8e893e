package maintenance

import (
	"time"

	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/clock"
)

const (
	// maxScrubBudget bounds the bytes that a steady pass reads to catch up.
	maxScrubBudget = 16 << 20
	// leastScrubShare is the share of a busy disk's time that a fast pass takes.
	leastScrubShare = 0.1
	// scrubSaved is the interval at which progress is saved, and so the most that a crash repeats.
	scrubSaved = time.Minute
)

// ScrubRecord is the state of a Scrubber that outlasts a restart.
type ScrubRecord struct {
	wire.ScrubState
	Position seglog.ScrubPosition `json:"position"`
}

// Scrubber reads all data on a disk once per Config.ScrubTime, so that rot is found and repaired while
// other replicas still have the data. It reads at a steady rate, which is far too low for clients to
// notice. The rate is based on whole segments, since headers have to be read too, even those of dead
// data. A fast pass, which an operator starts, takes what time the disk can spare instead.
type Scrubber struct {
	disk   Disk
	cfg    *Config
	now    ScrubRecord
	busy   bool // a step, or the rest after it, is in progress
	void   bool // the step in progress belongs to a pass that was given up
	budget pace.Budget
	duty   pace.Duty
	speed  pace.Speed // of a fast pass

	saved   ScrubRecord
	savedAt clock.Instant // of the last attempt
	saving  bool
	again   bool  // save once more when the write in progress has ended
	unsaved bool  // the latest order is not durable
	problem error // of the last attempt
}

// NewScrubber returns the Scrubber of a disk.
func NewScrubber(d Disk, cfg *Config) *Scrubber { return &Scrubber{disk: d, cfg: cfg} }

// Restore takes what an earlier process has saved. It comes before all other calls.
func (s *Scrubber) Restore(r ScrubRecord) { s.now, s.saved = r, r }

// Fast reports whether a fast pass is running.
func (s *Scrubber) Fast() bool { return s.now.Fast && !s.now.Paused }

// steadyRate is in bytes per second.
func (s *Scrubber) steadyRate() float64 {
	return float64(max(1, s.disk.Log().Space().FileBytes)) / s.cfg.ScrubTime.Seconds()
}

// Maintain reads as much as is due, and saves the progress from time to time.
func (s *Scrubber) Maintain(now clock.Instant) {
	s.budget.Earn(now, s.steadyRate(), maxScrubBudget)
	s.next()
	if s.savedAt == 0 {
		s.savedAt = now
	}
	if now.Sub(s.savedAt) >= scrubSaved {
		s.Save()
	}
}

func (s *Scrubber) next() {
	d := s.disk
	if s.busy || s.now.Paused || !s.now.Fast && !s.budget.Left() || d.Ended() {
		return
	}
	s.busy, s.void = true, false
	s.account(true)
	d.Log().Scrub(s.now.Position, func(step seglog.ScrubStep) {
		d.OnNodeLoop(func() {
			if !s.void {
				s.take(step)
			}
			s.cfg.Loop.After(s.account(false), func() {
				if s.busy = false; !step.End && d.Log().Err() == nil {
					s.next()
				}
			})
		})
	})
}

func (s *Scrubber) account(working bool) (rest time.Duration) {
	return s.duty.Set(s.cfg.Loop.Now(), working, s.disk.ClientLoad().Spare(leastScrubShare))
}

func (s *Scrubber) take(step seglog.ScrubStep) {
	r, fast := &s.now, s.now.Fast
	s.cfg.Counters.Scrubbed += uint64(step.Data + step.Headers)
	if fast {
		s.speed.Add(s.cfg.Loop.Now(), step.Data)
	} else {
		s.budget.Spend(step.Data + step.Headers)
	}
	r.Position = step.Next
	r.Current.Bytes += step.Data
	r.Current.Damaged += int64(step.Damaged)
	if !step.End {
		return
	}
	if fast || r.Current != (wire.ScrubPass{}) { // an empty disk would complete a pass at every tick
		r.Passes, r.Last, r.LastEnded = r.Passes+1, r.Current, s.disk.Date()
	}
	r.Fast, r.Current, r.Position = false, wire.ScrubPass{}, seglog.ScrubPosition{}
	if fast {
		s.budget = pace.Budget{}
		s.Save()
	}
}

// Order carries out an order, and reports the state after it. An order may be repeated.
func (s *Scrubber) Order(o wire.ScrubOrder) wire.DiskScrub {
	r := &s.now
	if o > wire.ScrubShow {
		if pause := o == wire.ScrubPause; pause != r.Paused {
			r.Paused, r.PausedAt, s.speed = pause, 0, pace.Speed{}
			if pause {
				r.PausedAt = s.disk.Date()
			}
		}
		if o == wire.ScrubStart && !r.Fast {
			r.Fast, r.Current.Bytes, r.Position = true, 0, seglog.ScrubPosition{} // findings stay
			s.void, s.speed = true, pace.Speed{}
		}
		s.unsaved, s.problem = true, nil
		s.Save()
		s.next()
	}
	report := wire.DiskScrub{ScrubState: r.ScrubState, Unsaved: s.unsaved}
	if s.problem != nil {
		report.Problem = s.problem.Error()
	}
	if o != wire.ScrubBrief {
		report.LeftBytes = s.disk.Log().ScrubLeft(r.Position)
	}
	switch {
	case r.Paused:
	case r.Fast:
		report.LeftSeconds = int64((s.speed.Takes(report.LeftBytes) + time.Second - 1) / time.Second)
	default:
		report.LeftSeconds = int64(float64(report.LeftBytes) / s.steadyRate())
	}
	return report
}

// Save makes the state durable, if it has changed. The disk stays open until that has ended.
func (s *Scrubber) Save() {
	s.savedAt = s.cfg.Loop.Now()
	if s.again = s.saving; s.saving || s.now == s.saved && !s.unsaved {
		return
	}
	s.saving = true
	r := s.now
	s.disk.SaveScrub(r, func(err error) {
		if err == nil {
			s.saved, s.unsaved = r, s.unsaved && s.again
		} else if s.problem == nil {
			s.disk.Logger().Warn("cannot save the state of scrubbing; a restart goes back to an earlier one",
				"err", err)
		}
		if s.saving, s.problem = false, err; s.again {
			s.Save()
		}
	})
}
