package loop

import (
	"math/rand/v2"
	"sync"
	"time"

	"firn.io/firn/internal/clock"
)

// Sharded is the Loop of a core whose busiest parts have loops of their own, such as the disks of a node.
// While one of its functions runs, all parts are paused. So the function may use and change the state
// of every part, as if there were only one loop.
//
// In return, a function on the loop of a part may change only the state of that part. It may read
// state that only functions of Sharded change.
//
// Whole runs on its main loop. The main loop may also run functions that were posted to it directly, such as
// those of a network. These functions follow the same rule as the functions of a part.
type Sharded struct {
	main     *System
	parts    []*System
	deferred []func()
}

// NewSharded returns a Sharded without parts that runs on main.
func NewSharded(main *System) *Sharded { return &Sharded{main: main} }

// Part starts the loop of a new part. It must be called before Sharded is used.
func (w *Sharded) Part(limits Limits) *System {
	p := newSystem(w.main.clock, limits)
	p.rest = new(sync.Mutex)
	w.parts = append(w.parts, p)
	go p.run()
	return p
}

// Stop stops the loops of the parts. The main loop must have stopped before.
func (w *Sharded) Stop() {
	for _, p := range w.parts {
		p.Stop()
	}
}

// resting returns a function for the main loop that runs fn with all parts paused. Functions that fn
// defers, on any of the loops, run before the parts resume.
func (w *Sharded) resting(fn func()) func() {
	return func() {
		for _, p := range w.parts {
			p.rest.Lock()
			p.timed = false
		}
		fn()
		for again := true; again; {
			again = len(w.deferred) > 0
			runDeferred(&w.deferred)
			for _, p := range w.parts {
				again = again || len(p.deferred) > 0
				runDeferred(&p.deferred)
			}
		}
		for _, p := range w.parts {
			p.rest.Unlock()
		}
	}
}

// Now implements Loop.
func (w *Sharded) Now() clock.Instant { return w.main.Now() }

// Post implements Loop.
func (w *Sharded) Post(fn func()) { w.main.Post(w.resting(fn)) }

// Enter implements Loop.
func (w *Sharded) Enter(fn func()) { w.main.Enter(w.resting(fn)) }

// Pass implements Loop.
func (w *Sharded) Pass(to Loop, fn func()) { w.main.Pass(to, fn) }

// Defer implements Loop.
func (w *Sharded) Defer(fn func()) { w.deferred = append(w.deferred, fn) }

// Do implements Loop.
func (w *Sharded) Do(c Class, work func(), done func()) { w.main.Do(c, work, w.resting(done)) }

// After implements Loop.
func (w *Sharded) After(d time.Duration, fn func()) Timer { return w.main.After(d, w.resting(fn)) }

// Rand implements Loop.
func (w *Sharded) Rand() *rand.Rand { return w.main.Rand() }

// Call runs fn on the loop and waits for it, like System.Call.
func (w *Sharded) Call(fn func()) bool { return w.main.Call(w.resting(fn)) }
