package backup

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// MinBandwidth is the lowest limit, in bytes a second. An object then takes about a minute.
	MinBandwidth = 64 << 10
	// paceStep is the longest pause before the limit is read again, and the most idle time that earns credit.
	paceStep = time.Second
)

// Bandwidth limits the data that any number of stores move, in each direction. It delays whole objects, so the
// limit holds on average, and a request is never slow enough to time out. It is safe for concurrent use.
type Bandwidth struct {
	rate     atomic.Int64
	up, down tokenBucket
}

// tokenBucket paces one direction.
type tokenBucket struct {
	// turn is a fair lock whose waiters can give up. It guards the other fields.
	turn   chan struct{}
	credit float64 // bytes
	at     time.Time
}

// NewBandwidth returns a limit of so many bytes a second, as in Set.
func NewBandwidth(rate int64) *Bandwidth {
	b := &Bandwidth{up: tokenBucket{turn: make(chan struct{}, 1)}, down: tokenBucket{turn: make(chan struct{}, 1)}}
	b.Set(rate)
	return b
}

// Set changes the limit, also for transfers that wait. 0 is no limit, and others are raised to MinBandwidth.
func (b *Bandwidth) Set(rate int64) {
	if rate > 0 {
		rate = max(rate, MinBandwidth)
	}
	b.rate.Store(rate)
}

// Limit puts the data of backups, restores and checks under b. Manifests, tables and random reads never wait, since
// a client may be waiting for them.
func (s *Store) Limit(b *Bandwidth) { s.bandwidth.Store(b) }

// PaceDownload waits until the limit allows n more bytes from the store. It is for background work that uses random
// reads.
func (s *Store) PaceDownload(ctx context.Context, n int) error {
	if b := s.bandwidth.Load(); b != nil {
		return s.pace(ctx, b, &b.down, n)
	}
	return nil
}

func (s *Store) paceUpload(ctx context.Context, n int) error {
	if b := s.bandwidth.Load(); b != nil {
		return s.pace(ctx, b, &b.up, n)
	}
	return nil
}

func (s *Store) pace(ctx context.Context, b *Bandwidth, t *tokenBucket, n int) error {
	select {
	case t.turn <- struct{}{}:
		defer func() { <-t.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	var paused time.Duration // counts even if the clock stands still or jumps back
	for owed := float64(n); ; {
		rate, now := float64(b.rate.Load()), s.now()
		if rate <= 0 {
			return nil
		}
		t.credit = min(t.credit+rate*max(now.Sub(t.at), paused).Seconds(), rate*paceStep.Seconds())
		paid := min(owed, t.credit)
		if owed, t.credit, t.at = owed-paid, t.credit-paid, now; owed < 1 {
			return nil
		}
		paused = min(paceStep, time.Duration(owed/rate*float64(time.Second))+1)
		if err := s.pause(ctx, paused); err != nil {
			return err
		}
	}
}
