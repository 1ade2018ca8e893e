package backup

import (
	"context"
	"sync/atomic"
	"time"
)

// LeastBytes returns about how much data a backup holds at least: the largest object of each chunk, in those tables
// that arrive before ctx ends.
func (s *Store) LeastBytes(ctx context.Context, m *Manifest) int64 {
	var sum atomic.Int64
	_ = each(ctx, len(m.Tables), func(ctx context.Context, i int) error {
		t, _ := s.table(ctx, m, m.Tables[i].Part) // the sum stays a lower bound without it
		for _, chunk := range t {
			var largest uint32
			for _, o := range chunk {
				largest = max(largest, o.Bytes)
			}
			sum.Add(int64(largest))
		}
		return nil
	})
	return sum.Load()
}

// RetryWithin shortens the pauses between retries to d, for requests that a client waits for. Call it before s is
// used.
func (s *Store) RetryWithin(d time.Duration) {
	pause := s.pause
	s.pause = func(ctx context.Context, wait time.Duration) error { return pause(ctx, min(wait, d)) }
}
