package ring

import (
	"math/rand/v2"
	"time"

	"firn.io/firn/internal/clock"
)

// Sim is the Reader of a simulation. Its seed decides the order in which reads end, which of them the
// ring gives up, and which plans are slow.
type Sim struct {
	rand *rand.Rand
	now  clock.Instant
}

// NewSim returns a Sim.
func NewSim(seed uint64) *Sim { return &Sim{rand: rand.New(rand.NewPCG(seed, 0))} }

// Read implements Reader.
func (s *Sim) Read(reads []Read, filled func(int), waits func()) {
	for _, i := range s.rand.Perm(len(reads)) {
		if s.rand.IntN(4) == 0 {
			waits()
		}
		if len(reads) > 1 && s.rand.IntN(16*len(reads)) == 0 {
			clear(reads[i].Buf)
		} else if reads[i].plain() {
			filled(i)
		}
	}
}

// Now implements Reader.
func (s *Sim) Now() clock.Instant {
	if s.rand.IntN(8) == 0 {
		s.now = s.now.Add(time.Millisecond)
	}
	return s.now
}
