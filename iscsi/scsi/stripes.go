package scsi

import (
	"context"

	"golang.org/x/sync/semaphore"

	"firn.io/firn/internal/block"
)

// stripeLocks is a set of reader/writer locks. Each lock, or stripe, covers every stripeCount-th chunk
// of the unit. The locks make read-modify-write commands, such as COMPARE AND WRITE, atomic with regard
// to all other writes of the same blocks. Such a command holds the stripes of its blocks exclusively,
// and other writes share them. Consecutive chunks belong to different stripes, just as they belong to
// different groups of the cluster. So a write that waits for one group holds up few others.
//
// Stripes are always taken in ascending order, which prevents deadlocks, and each stripe is granted
// in order of arrival. A waiting command gives up when it is aborted, because it may be waiting for
// a write that storage does not answer.
type stripeLocks [stripeCount]*semaphore.Weighted

const (
	stripeCount = 64
	// wholeStripe is the weight of an exclusive hold. Other writes take 1.
	wholeStripe = 1 << 30
)

func newStripes() (s stripeLocks) {
	for i := range s {
		s[i] = semaphore.NewWeighted(wholeStripe)
	}
	return s
}

// stripeSet has one bit for each stripe.
type stripeSet uint64

// stripesOf returns the stripes of the n bytes at off.
func stripesOf(off, n int64) (set stripeSet) {
	first, last := off/block.ChunkBytes, (off+max(n, 1)-1)/block.ChunkBytes
	for i := first; i <= last && i < first+stripeCount; i++ {
		set |= 1 << (i % stripeCount)
	}
	return set
}

func (s *stripeLocks) take(ctx context.Context, set stripeSet, part int64) error {
	for i := range s {
		if set&(1<<i) == 0 {
			continue
		}
		if err := s[i].Acquire(ctx, part); err != nil {
			s.giveBack(set&(1<<i-1), part)
			return block.Wrap(block.Canceled, err, "the command was aborted")
		}
	}
	return nil
}

func (s *stripeLocks) giveBack(set stripeSet, part int64) {
	for i := range s {
		if set&(1<<i) != 0 {
			s[i].Release(part)
		}
	}
}

func (s *stripeLocks) share(ctx context.Context, set stripeSet) error { return s.take(ctx, set, 1) }
func (s *stripeLocks) unshare(set stripeSet)                          { s.giveBack(set, 1) }

// alone gives the command exclusive write access to the n bytes at off until it calls release, so that it
// can do an atomic read-modify-write. If there is an error, release is nil.
func (k *commandCall) alone(off, n int64) (release func(), err error) {
	owned := stripesOf(off, n)
	if err := k.u.stripes.take(k.ctx, owned, wholeStripe); err != nil {
		return nil, err
	}
	release = func() { k.u.stripes.giveBack(owned, wholeStripe) }
	if err := k.u.dev.Settle(k.ctx, off, n); err != nil {
		release()
		return nil, err
	}
	return release, nil
}
