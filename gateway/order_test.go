package gateway

import (
	"bytes"
	"context"
	"sync"
	"testing"
	"testing/synctest"

	"firn.io/firn/internal/block"
)

func TestNoWriteOvertakesOneThatWaits(t *testing.T) {
	limited(t, block.Limits{IOPS: 10}, func(t *testing.T, v *Volume, _ func(block.Limits)) {
		write := func(ctx context.Context, b byte, off int64) error {
			return v.WriteAt(ctx, bytes.Repeat([]byte{b}, block.Size), off, 0)
		}
		takes(t, 0, 10, func() error { return write(t.Context(), 0, 0) })
		var old sync.WaitGroup
		old.Go(func() { _ = write(t.Context(), 1, 0) })
		synctest.Wait()
		exempt := block.WithHold(t.Context(), new(maxHold))
		takes(t, 0, 1, func() error { return write(exempt, 2, block.Size) })
		if err := write(exempt, 2, 0); err != nil {
			t.Fatal(err)
		}
		old.Wait()
		got := make([]byte, 1)
		if err := v.ReadAt(t.Context(), got, 0); err != nil || got[0] != 2 {
			t.Errorf("the older write has landed late: read %d, %v", got[0], err)
		}
	})
}

func TestNoWriteOvertakesAGatheredTrim(t *testing.T) {
	w := newWorld(t, 5, 1<<30)
	left := 3
	done := func(err error) {
		if left--; err != nil {
			t.Error(err)
		}
	}
	w.v.ZeroAsync(t.Context(), 0, mergeBytes, done)
	w.v.ZeroAsync(t.Context(), mergeBytes, mergeBytes, done)
	w.v.WriteAsync(t.Context(), bytes.Repeat([]byte{1}, block.Size), mergeBytes, done)
	w.until("all answers", func() bool { return left == 0 })
	got := make([]byte, 1)
	if err := w.m.dev.ReadAt(t.Context(), got, mergeBytes); err != nil || got[0] != 1 {
		t.Errorf("the older trim has landed late: read %d, %v", got[0], err)
	}
}
