// Package pace slows a node's background work, so that clients hardly notice it. Each kind of work uses
// the limits that suit it:
//
//	limit   measures                  used by
//	Budget  bytes per second          copying, recall, scrubbing
//	Meter   whether clients are busy  cooling, gathering
//	Load    clients' use of a disk    copying, scrubbing, gathering
//	Duty    share of the time         copying, scrubbing, gathering
//	Width   calls at once             cooling, cold reads
//
// None of them has a clock or a timer. The caller passes the time, and asks again later.
package pace

import (
	"time"

	"firn.io/firn/internal/clock"
)

// Budget is a token bucket of bytes. It may be overdrawn, so work need not know its size in advance.
// The zero Budget is empty.
type Budget struct {
	bytes float64       // negative: overdrawn
	rate  float64       // bytes per second, as of the last Earn
	at    clock.Instant // of the last Earn
}

// Earn adds rate bytes for each second since the last call. The balance is capped at burst bytes.
func (b *Budget) Earn(now clock.Instant, rate float64, burst int64) {
	if b.at != 0 {
		b.bytes = min(b.bytes+rate*now.Sub(b.at).Seconds(), float64(burst))
	}
	b.at, b.rate = now, rate
}

// Spend takes bytes from the budget. A negative number gives them back.
func (b *Budget) Spend(bytes int64) { b.bytes -= float64(bytes) }

// Left reports whether the balance is positive.
func (b *Budget) Left() bool { return b.bytes > 0 }

// Wait returns how long after the last Earn the budget stays overdrawn. The rate must not be 0.
func (b *Budget) Wait() time.Duration {
	return time.Duration(max(0, -b.bytes) / b.rate * float64(time.Second))
}

// Meter counts client operations and reports whether clients are busy.
type Meter struct {
	// Count returns the number of operations so far.
	Count func() uint64
	// Limit is the number of operations a second above which clients are busy.
	Limit int
	// Window is the shortest time over which the rate is taken.
	Window time.Duration

	count  uint64 // at the last Reset
	at     clock.Instant
	busyAt clock.Instant // 0: never
}

// Busy reports whether clients have been busy since the last Reset. If so, it calls Disturb.
func (m *Meter) Busy(now clock.Instant) bool {
	if float64(m.Count()-m.count) <= float64(m.Limit)*max(now.Sub(m.at), m.Window).Seconds() {
		return false
	}
	m.Disturb(now)
	return true
}

// Reset begins the next measurement.
func (m *Meter) Reset(now clock.Instant) { m.at, m.count = now, m.Count() }

// Disturb records that clients are busy now.
func (m *Meter) Disturb(now clock.Instant) { m.busyAt = now }

// Quiet reports whether at least d has passed since clients were last found busy.
func (m *Meter) Quiet(now clock.Instant, d time.Duration) bool {
	return m.busyAt == 0 || now.Sub(m.busyAt) >= d
}

const (
	// longCall is the duration of a call at which concurrency is halved. On a slow link, concurrent
	// calls add no throughput and only make each call slower.
	longCall = 5 * time.Second
	// quickCall is the duration of a call below which concurrency grows by one.
	quickCall = time.Second
)

// Width is an adaptive limit on concurrent calls of one kind. The current limit, Now, is between 1 and
// Most, and follows the speed of the link.
type Width struct{ Now, Most int }

// Took records how long a successful call has taken.
func (w *Width) Took(d time.Duration) {
	switch {
	case d >= longCall:
		w.Now = max(1, w.Now/2)
	case d < quickCall:
		w.Now = min(w.Most, w.Now+1)
	}
}
