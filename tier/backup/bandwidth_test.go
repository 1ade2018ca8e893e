package backup

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// TestBandwidthOfData: a backup and a restore wait for their objects, also while the clock stands still.
func TestBandwidthOfData(t *testing.T) {
	b, d := newBench(1), noisy(2)
	var paused atomic.Int64
	b.pause = func(_ context.Context, d time.Duration) error { paused.Add(int64(d)); return nil }
	b.Limit(NewBandwidth(1 << 20))
	m := b.rewritten(t, d, nil, nil)
	up := time.Duration(paused.Swap(0)).Round(time.Second)
	b.holds(t, m, d)
	if down := time.Duration(paused.Load()).Round(time.Second); up != 7*time.Second || down != up {
		t.Errorf("8 MiB at 1 MiB/s have waited %v and %v, want 7s after a second of credit", up, down)
	}
}

// TestBandwidthIsShared: stores share a limit, and whoever waits follows a change or gives up at once.
func TestBandwidthIsShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := NewBandwidth(1 << 20)
		send := func(ctx context.Context, want time.Duration, wantErr error) {
			t.Helper()
			begun := time.Now()
			err := each(ctx, 10, func(ctx context.Context, _ int) error {
				s := New(nil, time.Now, Pause)
				s.Limit(limit)
				return s.paceUpload(ctx, 4<<20)
			})
			if took := time.Since(begun).Round(time.Second); took != want || !errors.Is(err, wantErr) {
				t.Errorf("%v, %v; want %v, %v", took, err, want, wantErr)
			}
		}
		send(t.Context(), 39*time.Second, nil)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		send(ctx, 2*time.Second, context.DeadlineExceeded)
		limit.Set(1)
		time.AfterFunc(2500*time.Millisecond, func() { limit.Set(0) })
		send(t.Context(), 3*time.Second, nil)
	})
}
