package maintenance

import (
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/internal/clock"
)

// Scrubber reads all data on a disk once per Config.ScrubTime, so that rot is found and repaired while
// other replicas still have the data. It reads at a steady rate, which is far too low for clients to
// notice. The rate is based on whole segments, since headers have to be read too, even those of dead
// data. After a restart, it begins at a random place.
type Scrubber struct {
	disk   Disk
	cfg    *Config
	busy   bool
	budget pace.Budget
}

// maxScrubBudget bounds the bytes that the Scrubber reads to catch up after a pause.
const maxScrubBudget = 16 << 20

// NewScrubber returns the Scrubber of a disk.
func NewScrubber(d Disk, cfg *Config) *Scrubber { return &Scrubber{disk: d, cfg: cfg} }

// Maintain reads as much as is due.
func (s *Scrubber) Maintain(now clock.Instant) {
	s.budget.Earn(now, float64(s.disk.Log().Space().FileBytes)/s.cfg.ScrubTime.Seconds(), maxScrubBudget)
	s.next()
}

func (s *Scrubber) next() {
	d := s.disk
	if s.busy || !s.budget.Left() || d.Ended() {
		return
	}
	s.busy = true
	d.Log().Scrub(func(bytes int64, round bool) {
		d.OnNodeLoop(func() {
			s.cfg.Counters.Scrubbed += uint64(bytes)
			s.busy = false
			s.budget.Spend(bytes)
			if bytes > 0 && !round {
				s.next()
			}
		})
	})
}
