package gateway

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/hangup"
)

// maxHold is the longest that a request waits for a volume's limits. Kernels give up after 30 s, with an I/O
// error or by repeating the request. Frontends report the wait in their own queues with block.WithHold.
const maxHold = 8 * time.Second

// limiter holds the requests of a volume's clients to its limits, in order of arrival. They wait before they claim
// any block, so they hold up no snapshot and no job. Any goroutine may call its methods.
type limiter struct {
	on   atomic.Bool
	held atomic.Int64 // nanoseconds in which a request has waited
	// turn is full while a request waits for tokens. The others wait for their turn.
	turn    chan struct{}
	changed chan struct{} // wakes that request

	mu         sync.Mutex
	ops, bytes *rate.Limiter // nil: no limit
	lifted     bool
}

func newLimiter(to block.Limits) *limiter {
	l := &limiter{turn: make(chan struct{}, 1), changed: make(chan struct{}, 1)}
	l.set(to)
	return l
}

// set changes the limits, also for the requests that wait.
func (l *limiter) set(to block.Limits) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lifted {
		to = block.Limits{}
	}
	l.ops, l.bytes = withRate(l.ops, to.IOPS), withRate(l.bytes, to.Bandwidth)
	l.on.Store(to != block.Limits{})
	select {
	case l.changed <- struct{}{}:
	default:
	}
}

// withRate returns a bucket that saves up the tokens of one second, and has those that b had.
func withRate(b *rate.Limiter, perSecond int64) *rate.Limiter {
	switch {
	case perSecond == 0:
		return nil
	case b == nil:
		return rate.NewLimiter(rate.Limit(perSecond), int(perSecond))
	}
	b.SetLimit(rate.Limit(perSecond))
	b.SetBurst(int(perSecond))
	return b
}

// lift ends the limits for good, because the attachment is about to end.
func (l *limiter) lift() {
	l.mu.Lock()
	l.lifted = true
	l.mu.Unlock()
	l.set(block.Limits{})
}

// wait returns when a request that moves n bytes may begin, when its client has hung up, or when ctx has ended.
func (l *limiter) wait(ctx context.Context, n int64) {
	arrived, held, left := time.Now(), block.HoldOf(ctx), hangup.Of(ctx)
	if *held >= maxHold {
		l.take(n) // it goes ahead with or without its tokens
		return
	}
	latest := arrived.Add(maxHold - *held)
	defer func() { *held += time.Since(arrived) }()
	select {
	case l.turn <- struct{}{}:
	case <-time.After(time.Until(latest)):
		return
	case <-left:
		return
	case <-ctx.Done():
		return
	}
	defer func() { <-l.turn }()
	for ctx.Err() == nil {
		pause := min(l.take(n), time.Until(latest))
		if pause <= 0 {
			return
		}
		began := time.Now()
		select {
		case <-time.After(pause):
		case <-l.changed:
		case <-left:
			latest = began
		case <-ctx.Done():
		}
		l.held.Add(int64(time.Since(began)))
	}
}

// take takes the tokens of a request and returns 0, or else returns how long they will be missing.
func (l *limiter) take(n int64) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	pause := max(missing(l.ops, now, 1), missing(l.bytes, now, n))
	if pause == 0 {
		spend(l.ops, now, 1)
		spend(l.bytes, now, n)
	}
	return pause
}

// missing returns how long it takes until b has n tokens, or is full.
func missing(b *rate.Limiter, now time.Time, n int64) time.Duration {
	if b == nil {
		return 0
	}
	lack := float64(min(int(n), b.Burst())) - b.TokensAt(now)
	return max(0, time.Duration(lack/float64(b.Limit())*float64(time.Second)))
}

// spend takes n tokens. If that is more than b can hold, the next request pays the debt.
func spend(b *rate.Limiter, now time.Time, n int64) {
	for left := int(n); b != nil && left > 0; left -= b.Burst() {
		b.ReserveN(now, min(left, b.Burst()))
	}
}

// limit waits until the volume's limits allow a request for the n bytes at off, of which it moves some. The caller
// checks the request afterwards.
func (v *Volume) limit(ctx context.Context, off, n, moved int64, change bool) {
	if v.limiter.on.Load() && n > 0 && v.refusal(off, n, change) == nil {
		v.limiter.wait(ctx, moved)
	}
}

// LiftLimits lets the requests go that wait for the limits of the attached volumes, and all later ones. A gateway
// that stops calls it first, so that its clients get their answers in time.
func (g *Gateway) LiftLimits() {
	for _, o := range g.owned() {
		if v := o.shown.Load().volume; v != nil {
			v.limiter.lift()
		}
	}
}
