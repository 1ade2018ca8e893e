package gateway

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/hangup"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// limited runs fn in virtual time, with a volume and a function that changes its limits.
func limited(t *testing.T, to block.Limits, fn func(t *testing.T, v *Volume, set func(block.Limits))) {
	synctest.Test(t, func(t *testing.T) {
		l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
		defer l.Stop()
		b := newMemory(t, l, block.ChunkBytes)
		b.geom.Limits = to
		var v *Volume
		l.Call(func() { v = NewVolume(l, b, nil, nil) })
		v.NotifyResize(func(block.Geometry) { t.Error("new limits count as a new size") })
		fn(t, v, func(to block.Limits) {
			l.Call(func() {
				b.geom.Limits = to
				b.changed()
			})
		})
	})
}

// takes makes n requests at once, and checks when the last one ends.
func takes(t *testing.T, want time.Duration, n int, request func() error) {
	t.Helper()
	began := time.Now()
	var all sync.WaitGroup
	for range n {
		all.Go(func() {
			if err := request(); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if took := time.Since(began).Round(time.Millisecond); took != want {
		t.Errorf("%d requests take %v, want %v", n, took, want)
	}
}

func TestLimitsAllowABurstAndThenTheirRate(t *testing.T) {
	limited(t, block.Limits{IOPS: 100, Bandwidth: 1 << 20}, func(t *testing.T, v *Volume, _ func(block.Limits)) {
		ctx := t.Context()
		read := func() error { return v.ReadAt(ctx, make([]byte, 512), 0) }
		time.Sleep(time.Hour)
		takes(t, 0, 100, read)
		takes(t, time.Second, 100, read)
		takes(t, time.Second, 100, func() error { return v.WriteBuf(ctx, payload.New(block.Size), 0, 0) })
		takes(t, time.Second, 100, func() error { return v.Trim(ctx, 0, block.ChunkBytes, 0) })
		takes(t, 0, 100, func() error { return v.Flush(ctx) })
		time.Sleep(time.Second)
		takes(t, 4*time.Second, 3, func() error { return v.WriteAt(ctx, make([]byte, 2<<20), 0, 0) })
		if held := v.Stats().Limited.Round(time.Millisecond); held != 7*time.Second {
			t.Errorf("held for %v", held)
		}
	})
}

func TestWhatEndsTheWaitForALimit(t *testing.T) {
	limited(t, block.Limits{IOPS: 10}, func(t *testing.T, v *Volume, set func(block.Limits)) {
		write := func(ctx context.Context) error { return v.WriteAt(ctx, make([]byte, block.Size), 0, 0) }
		succeeds := func() error { return write(t.Context()) }
		mayFail := func(ctx context.Context) func() error {
			return func() error {
				if err := write(ctx); !errors.Is(err, block.Canceled) {
					return err
				}
				return nil
			}
		}
		takes(t, maxHold, 200, succeeds)

		time.AfterFunc(time.Second, func() { set(block.Limits{}) })
		takes(t, time.Second, 50, succeeds)

		set(block.Limits{IOPS: 10})
		time.AfterFunc(time.Second, func() { set(block.Limits{IOPS: 100}) })
		takes(t, 2*time.Second, 120, succeeds)

		set(block.Limits{IOPS: 10})
		before := v.Stats().Writes
		ctx, cancel := context.WithTimeout(t.Context(), 1050*time.Millisecond)
		defer cancel()
		takes(t, 1050*time.Millisecond, 50, mayFail(ctx))

		time.AfterFunc(time.Second, func() { v.loop.Post(func() { v.Detach(func(error) {}) }) })
		takes(t, time.Second, 50, mayFail(t.Context()))
		if n := v.Stats().Writes - before; n != 20 {
			t.Errorf("%d writes took effect in 2 s", n)
		}
	})
}

func TestAHangupLiftsTheLimitsOfOneClient(t *testing.T) {
	limited(t, block.Limits{IOPS: 10}, func(t *testing.T, v *Volume, _ func(block.Limits)) {
		left := make(chan struct{})
		ctx := hangup.With(t.Context(), left)
		trim := func() error { return v.Trim(ctx, 0, block.Size, 0) }
		time.AfterFunc(1050*time.Millisecond, func() { close(left) })
		takes(t, 1050*time.Millisecond, 100, trim)
		takes(t, 0, 100, trim)
		ctx = t.Context()
		takes(t, 950*time.Millisecond, 10, trim)
	})
}

func TestCallsOfOneCommandShareTheLongestWait(t *testing.T) {
	limited(t, block.Limits{IOPS: 10}, func(t *testing.T, v *Volume, _ func(block.Limits)) {
		takes(t, maxHold, 32, func() (err error) {
			ctx := block.WithHold(t.Context(), new(time.Duration))
			for range 50 {
				err = errors.Join(err, v.Trim(ctx, 0, block.Size, 0))
			}
			return err
		})
	})
}
