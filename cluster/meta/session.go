package meta

import (
	"context"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// Lease times (F3).
const (
	// OwnerTTL is the time to live of gateways' leases, which owner keys depend on.
	OwnerTTL = 3 * time.Second
	// NodeTTL is the time to live of the leases of nodes and of the coordinator.
	NodeTTL = 5 * time.Second
	// LeaseMargin is a safety margin: a holder treats its lease as ended this long before the store
	// does. It allows for clock rates that differ by 5 % over an OwnerTTL.
	LeaseMargin = 500 * time.Millisecond
)

// Session keeps one lease alive. It is a core that runs on a loop. The lease time starts when a
// keep-alive is sent, not when it is answered. It is measured on the loop's clock, which continues
// while the machine sleeps (F3).
//
// If the lease is lost, because the store let it end or forgot it, the session gets a new one and passes it
// to the callback granted. The keys of the old lease are gone and must be written again. While the store
// does not answer, the session keeps trying.
//
// All methods except Term are called on the loop.
type Session struct {
	// Withhold may be set before Start. While it returns true, the session lets its lease run out, and gets no other.
	Withhold func() bool

	loop    loop.Loop
	store   Store
	ttl     time.Duration
	granted func(LeaseID)
	lost    func()

	ctx     context.Context // bounds the session's calls; set by Start
	term    atomic.Pointer[Term]
	running bool
	busy    bool // a call is in flight
	timer   loop.Timer
}

// Term is the state of a Session's lease at one moment.
type Term struct {
	Lease LeaseID // 0: none
	// ValidUntil is when the holder must treat the lease as ended.
	ValidUntil clock.Instant
	// Problem is why the store left the session's last call unanswered, or nil if it answered.
	// Other calls to the store will then probably have to wait too.
	Problem error
}

// NewSession returns a session that has not started. The callback granted is called with each new lease.
// The callback lost, if not nil, is called when a lease ends before the session is stopped.
func NewSession(l loop.Loop, s Store, ttl time.Duration, granted func(LeaseID), lost func()) *Session {
	out := &Session{loop: l, store: s, ttl: ttl, granted: granted, lost: lost}
	out.term.Store(&Term{})
	return out
}

// Term returns the current term. Any goroutine may call it.
func (s *Session) Term() Term { return *s.term.Load() }

// held returns the Term of a lease after a successful grant or keep-alive. sent is when that call was sent.
func (s *Session) held(id LeaseID, sent clock.Instant) *Term {
	return &Term{Lease: id, ValidUntil: sent.Add(s.ttl - LeaseMargin)}
}

// Start requests a lease. ctx bounds the session's calls.
func (s *Session) Start(ctx context.Context) {
	s.ctx, s.running = ctx, true
	s.step()
}

// Lease returns the current lease, or 0 if none is known.
func (s *Session) Lease() LeaseID { return s.Term().Lease }

// Valid reports whether the lease is certainly still valid.
func (s *Session) Valid() bool { return s.loop.Now() < s.Term().ValidUntil }

// Stop ends the session and revokes its lease. It calls done when the store has answered or the call has failed.
// After a failure, the lease expires by itself. If the store was already failing, Stop does not wait for it.
func (s *Session) Stop(done func(error)) {
	s.running = false
	if s.timer != nil {
		s.timer.Stop()
	}
	t := s.Term()
	s.term.Store(&Term{Problem: t.Problem})
	if t.Lease != 0 && t.Problem == nil {
		s.revoke(t.Lease, done)
		return
	}
	if t.Lease != 0 {
		s.revoke(t.Lease, func(error) {})
	}
	s.loop.Post(func() { done(nil) })
}

func (s *Session) revoke(lease LeaseID, done func(error)) {
	var err error
	s.loop.Do(loop.Lease, func() { err = s.store.Revoke(s.ctx, lease) }, func() { done(err) })
}

func (s *Session) step() {
	if !s.running || s.busy {
		return
	}
	s.busy = true
	if s.Withhold != nil && s.Withhold() {
		s.ping()
		return
	}
	if s.Lease() == 0 {
		s.grant()
		return
	}
	s.keepAlive()
}

// ping keeps Term.Problem up to date, and renews nothing.
func (s *Session) ping() {
	var err error
	s.loop.Do(loop.Lease, func() { _, err = s.store.Get(s.ctx, GatewaysPrefix) }, func() {
		t := s.Term()
		s.busy, t.Problem = false, err
		s.term.Store(&t)
		s.later(s.ttl / 6)
	})
}

func (s *Session) grant() {
	sent := s.loop.Now()
	var id LeaseID
	var err error
	s.loop.Do(loop.Lease, func() { id, err = s.store.Grant(s.ctx, s.ttl) }, func() {
		s.busy = false
		switch {
		case err != nil:
			s.term.Store(&Term{Problem: err})
			s.later(s.ttl / 6)
		case !s.running:
			s.term.Store(&Term{})
			s.revoke(id, func(error) {})
		default:
			s.term.Store(s.held(id, sent))
			s.later(s.ttl / 3)
			s.granted(id)
		}
	})
}

func (s *Session) keepAlive() {
	sent, id := s.loop.Now(), s.Lease()
	var err error
	s.loop.Do(loop.Lease, func() { err = s.store.KeepAlive(s.ctx, id) }, func() {
		s.busy = false
		switch {
		case !s.running:
		case err == nil:
			s.term.Store(s.held(id, sent))
			s.later(s.ttl / 3)
		case block.KindOf(err) == block.NotFound:
			s.term.Store(&Term{})
			if s.lost != nil {
				s.lost()
			}
			s.step()
		default:
			s.term.Store(&Term{Lease: id, ValidUntil: s.Term().ValidUntil, Problem: err})
			s.later(s.ttl / 12)
		}
	})
}

func (s *Session) later(d time.Duration) {
	if s.running {
		s.timer = s.loop.After(d, s.step)
	}
}
