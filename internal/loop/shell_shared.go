package loop

import (
	"math/rand/v2"
	"sync"
	"time"

	"firn.io/firn/internal/clock"
)

// Shared lets several loops use one single-threaded core, such as a gateway's cache. The core runs on
// whichever loop calls it, one call at a time. Shared is also the core's Loop: callbacks for work that
// the core starts run on the loop that was calling it at the time.
//
// Callers wrap each call into the shared core in Begin and End. When the shared core calls out to another core
// on the current loop, it calls End before that call and Begin after it. So the other core may call back at
// once, and other loops may use the shared core meanwhile.
type Shared struct {
	mu sync.Mutex
	on Loop // where the core runs now
}

// Begin waits until the core is free, and lets the core run on l. Begin must be called on l.
func (s *Shared) Begin(l Loop) {
	s.mu.Lock()
	s.on = l
}

// End releases the core.
func (s *Shared) End() {
	s.on = nil
	s.mu.Unlock()
}

// back returns the loop that the core is running on, and a wrapper that calls fn between Begin and End on
// that loop.
func (s *Shared) back(fn func()) (Loop, func()) {
	l := s.on
	return l, func() {
		s.Begin(l)
		fn()
		s.End()
	}
}

// Now implements Loop.
func (s *Shared) Now() clock.Instant { return s.on.Now() }

// Post implements Loop, but only the core may call it.
func (s *Shared) Post(fn func()) {
	l, fn := s.back(fn)
	l.Post(fn)
}

// Enter implements Loop. It is the same as Post.
func (s *Shared) Enter(fn func()) { s.Post(fn) }

// Pass implements Loop.
func (s *Shared) Pass(to Loop, fn func()) { s.on.Pass(to, fn) }

// Defer implements Loop.
func (s *Shared) Defer(fn func()) {
	l, fn := s.back(fn)
	l.Defer(fn)
}

// Do implements Loop.
func (s *Shared) Do(c Class, work func(), done func()) {
	l, done := s.back(done)
	l.Do(c, work, done)
}

// After implements Loop.
func (s *Shared) After(d time.Duration, fn func()) Timer {
	l, fn := s.back(fn)
	return l.After(d, fn)
}

// Rand implements Loop.
func (s *Shared) Rand() *rand.Rand { return s.on.Rand() }
