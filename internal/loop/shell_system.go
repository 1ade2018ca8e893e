package loop

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/queue"
)

// Limits holds the maximum number of concurrent blocking jobs for each class.
type Limits [NumClasses]int

// DefaultLimits suit the loop of a node, of a gateway, or of one disk of a node.
var DefaultLimits = Limits{DiskWrite: 16, DiskRead: 32, Merge: 2, Meta: 8, Lease: 4, Cold: 32, Sum: 4}

// ownTurns is how many turns a goroutine runs for a loop that it found idle. The loop's own
// goroutine does the rest, so that callers of Enter return soon.
const ownTurns = 2

// guestLoops is how many loops a guest runs. Two loops that keep passing work to each other would
// otherwise keep the guest forever. The loops' own goroutines do the rest, at the same time.
const guestLoops = 8

// One turn in measureEvery is timed, since reading the clock takes as long as a short turn.
const measureEvery = 16

// System is the Loop of a real process. Its queue needs no limit of its own, because each producer
// (a frame reader, a timer, an operation) limits its work in flight.
//
// Each loop has its own goroutine, which waits for Post while the loop is idle. Enter and Pass need not
// wake it: the goroutine that brings the work runs the loop. At most one goroutine runs it at a time.
type System struct {
	clock clock.Clock
	rand  *rand.Rand

	mu    sync.Mutex
	wake  *sync.Cond // wakes the loop's own goroutine
	queue []func()
	spare []func() // the emptied queue of the turn before
	// running means that some goroutine is running the loop. own means that the loop's own goroutine has been
	// told to run it, and has not started yet.
	running, own bool
	stopped      bool
	pools        workerPools
	lanes        []*Lane

	busy atomic.Int64 // see Busy

	// rest is held during each turn. Whole holds it to pause the loop. It is nil if the loop is not
	// part of a Sharded.
	rest *sync.Mutex

	// Used on the loop only.
	count    uint // turns so far
	now      clock.Instant
	timed    bool        // now was read in this turn
	guest    *loopRunner // the guest that runs this turn, or nil if the loop's own goroutine runs it
	deferred []func()

	workers sync.WaitGroup
	done    chan struct{} // closed when the loop has ended
}

// loopRunner is a goroutine that runs loops that it found idle, one after another.
type loopRunner struct{ loops []*System }

var guests = sync.Pool{New: func() any { return new(loopRunner) }}

// workerPools run blocking work. Their System's mutex guards them.
type workerPools [NumClasses]workerPool

func (p *workerPools) init(s *System, l Limits) {
	for i := range p {
		p[i].limit = max(1, l[i])
		p[i].more = sync.NewCond(&s.mu)
	}
}

func (p *workerPools) drop() {
	for i := range p {
		p[i].waiting = nil
		p[i].more.Broadcast()
	}
}

// workerPool keeps its workers between jobs, so that their stacks need not grow again for each job.
type workerPool struct {
	limit, workers int
	idle           int // workers that wait for a job
	more           *sync.Cond
	waiting        []poolJob
}

type poolJob struct{ work, done func() }

// NewSystem starts a loop. The caller must stop it.
func NewSystem(c clock.Clock, limits Limits) *System {
	s := newSystem(c, limits)
	go s.run()
	return s
}

func newSystem(c clock.Clock, limits Limits) *System {
	s := &System{clock: c, rand: rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64())), done: make(chan struct{})}
	s.wake = sync.NewCond(&s.mu)
	s.pools.init(s, limits)
	return s
}

func (s *System) run() {
	defer close(s.done)
	for {
		s.mu.Lock()
		for !s.own && (s.running || !s.stopped) {
			s.wake.Wait()
		}
		if !s.own {
			s.mu.Unlock()
			return
		}
		s.own = false
		s.mu.Unlock()
		s.turns(nil)
	}
}

// Busy returns how long the loop has been running functions, estimated from some of its turns. A
// loop that is always busy slows everything that depends on it. Any goroutine may call Busy.
func (s *System) Busy() time.Duration { return time.Duration(s.busy.Load()) }

// turns runs the loop until nothing is queued. A guest g stops after ownTurns turns, and hands the rest to the
// loop's own goroutine. The caller has set s.running.
func (s *System) turns(g *loopRunner) {
	for turn := 0; ; turn++ {
		s.mu.Lock()
		if len(s.queue) == 0 {
			s.running = false
			if s.stopped {
				s.wake.Signal()
			}
			s.mu.Unlock()
			return
		}
		if g != nil && turn == ownTurns {
			s.mu.Unlock()
			s.runAlone()
			return
		}
		batch := s.queue
		s.queue, s.spare = s.spare, nil
		s.mu.Unlock()

		var began time.Time
		if s.count++; s.count%measureEvery == 0 {
			began = time.Now()
		}
		if s.rest != nil {
			s.rest.Lock()
		}
		s.guest, s.timed = g, false
		for i, fn := range batch {
			fn()
			batch[i] = nil
		}
		runDeferred(&s.deferred)
		s.guest = nil
		if s.rest != nil {
			s.rest.Unlock()
		}
		s.spare = batch[:0]
		if !began.IsZero() {
			s.busy.Add(measureEvery * int64(time.Since(began)))
		}
	}
}

// runDeferred runs the functions in d, and those that they add.
func runDeferred(d *[]func()) {
	for i := 0; i < len(*d); i++ {
		(*d)[i]()
		(*d)[i] = nil
	}
	*d = (*d)[:0]
}

// Now implements Loop.
func (s *System) Now() clock.Instant {
	if !s.timed {
		s.now, s.timed = s.clock.Now(), true
	}
	return s.now
}

// Rand implements Loop.
func (s *System) Rand() *rand.Rand { return s.rand }

// Post implements Loop.
func (s *System) Post(fn func()) {
	s.mu.Lock()
	if s.take(fn) {
		s.own = true
		s.wake.Signal()
	}
	s.mu.Unlock()
}

// take queues fn. It returns true if the loop was idle: then the caller must make sure that some
// goroutine runs it. The caller holds the mutex.
func (s *System) take(fn func()) (idle bool) {
	if s.stopped {
		return false
	}
	s.queue = append(s.queue, fn)
	idle = !s.running
	s.running = true
	return idle
}

// Enter implements Loop.
func (s *System) Enter(fn func()) {
	s.mu.Lock()
	idle := s.take(fn)
	s.mu.Unlock()
	if !idle {
		return
	}
	g := guests.Get().(*loopRunner)
	g.loops = append(g.loops, s)
	for i := 0; i < len(g.loops); i++ {
		if i < guestLoops {
			g.loops[i].turns(g)
		} else {
			g.loops[i].runAlone()
		}
	}
	clear(g.loops)
	g.loops = g.loops[:0]
	guests.Put(g)
}

// runAlone hands the loop over to its own goroutine. The caller must be the one responsible for running it.
func (s *System) runAlone() {
	s.mu.Lock()
	s.own = true
	s.wake.Signal()
	s.mu.Unlock()
}

// Pass implements Loop.
func (s *System) Pass(to Loop, fn func()) {
	t, ok := to.(*System)
	if l, lane := to.(*Lane); lane {
		t, ok = l.System, true
	}
	if !ok || s.guest == nil || t == s {
		to.Post(fn)
		return
	}
	t.mu.Lock()
	idle := t.take(fn)
	t.mu.Unlock()
	if idle {
		s.guest.loops = append(s.guest.loops, t)
	}
}

// Defer implements Loop.
func (s *System) Defer(fn func()) { s.deferred = append(s.deferred, fn) }

// Do implements Loop.
func (s *System) Do(c Class, work func(), done func()) { s.do(&s.pools[c], work, done) }

// Lane is a System with its own pools. If its work hangs, for example on a disk that does not
// answer, work in other lanes continues.
type Lane struct {
	*System
	pools workerPools
}

// Lane returns a new lane, which ends with the System.
func (s *System) Lane(limits Limits) *Lane {
	l := &Lane{System: s}
	l.pools.init(s, limits)
	s.mu.Lock()
	s.lanes = append(s.lanes, l)
	s.mu.Unlock()
	return l
}

// Do implements Loop.
func (l *Lane) Do(c Class, work func(), done func()) { l.do(&l.pools[c], work, done) }

func (s *System) do(p *workerPool, work func(), done func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped {
		return
	}
	p.waiting = append(p.waiting, poolJob{work, done})
	switch {
	case p.idle > 0:
		p.idle--
		p.more.Signal()
	case p.workers < p.limit:
		p.workers++
		s.workers.Add(1)
		go s.work(p)
	}
}

// work runs the jobs of p.
func (s *System) work(p *workerPool) {
	defer s.workers.Done()
	for {
		s.mu.Lock()
		for len(p.waiting) == 0 && !s.stopped {
			p.idle++
			p.more.Wait()
		}
		if s.stopped {
			s.mu.Unlock()
			return
		}
		j := p.waiting[0]
		p.waiting = queue.Shift(p.waiting)
		s.mu.Unlock()
		j.work()
		s.Enter(j.done)
	}
}

type systemTimer struct {
	t    *time.Timer
	dead atomic.Bool
}

// Stop implements Timer.
func (t *systemTimer) Stop() bool {
	t.t.Stop()
	return t.dead.CompareAndSwap(false, true)
}

// After implements Loop.
func (s *System) After(d time.Duration, fn func()) Timer {
	t := &systemTimer{}
	t.t = time.AfterFunc(d, func() {
		s.Post(func() {
			if t.dead.CompareAndSwap(false, true) {
				fn()
			}
		})
	})
	return t
}

// Stop ends the loop after the current turn, and drops the functions queued for later turns. It returns
// when the loop and all work started by it have ended. It must not be called on the loop.
func (s *System) Stop() {
	s.mu.Lock()
	s.stopped = true
	s.queue = nil
	s.pools.drop()
	for _, l := range s.lanes {
		l.pools.drop()
	}
	s.wake.Signal()
	s.mu.Unlock()
	<-s.done
	s.workers.Wait()
}

// Call runs fn on the loop and waits for it. It returns false if the loop stopped first. It must
// not be called on the loop.
func (s *System) Call(fn func()) bool {
	ran := make(chan struct{})
	s.Post(func() { fn(); close(ran) })
	select {
	case <-ran:
		return true
	case <-s.done:
		select {
		case <-ran:
			return true
		default:
			return false
		}
	}
}
