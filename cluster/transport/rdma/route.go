package rdma

import (
	"context"
	"errors"
	"sync"
	"time"

	"firn.io/firn/internal/clock"
)

// maxRoutes is more than the nodes of the largest cluster.
const maxRoutes = 4096

var errUntried = errors.New("waiting for a trial")

// route is what a dialler remembers about the fabric to one address, from one connection to the next.
type route struct {
	times *times
	turn  semaphore // one connection at a time makes a trial

	mu      sync.Mutex
	problem error // nil if the last trial has passed, and no connection has ended since
	pause   time.Duration
	retryAt clock.Instant
}

func (s *Service) route(addr string) *route {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.routes[addr] == nil {
		if len(s.routes) == maxRoutes {
			clear(s.routes)
		}
		s.routes[addr] = &route{times: &s.times, turn: make(semaphore, 1), problem: errUntried}
	}
	return s.routes[addr]
}

// failed delays the next trial. worked is how long the connection had been upgraded. A trial that succeeds does
// not shorten the pause, since a fabric may pass every trial and fail under load.
func (r *route) failed(err error, worked time.Duration) {
	now := r.times.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.problem = err; now < r.retryAt {
		return // connections fail together
	}
	if worked >= r.times.maxPause {
		r.pause = 0
	}
	r.pause = min(max(2*r.pause, r.times.minPause), r.times.maxPause)
	r.retryAt = now.Add(r.pause)
}

func (r *route) succeeded() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.problem = nil
}

func (r *route) lastProblem() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.problem
}

// awaitRetry waits for the end of the pause.
func (r *route) awaitRetry(ctx context.Context) error {
	r.mu.Lock()
	left := r.retryAt.Sub(r.times.now())
	r.mu.Unlock()
	if left > 0 {
		select {
		case <-time.After(left):
		case <-ctx.Done():
		}
	}
	return context.Cause(ctx)
}
