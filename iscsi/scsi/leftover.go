package scsi

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// byteRange is n bytes at off.
type byteRange struct{ off, n int64 }

// maxLeftovers limits the ranges in Unit.leftovers. At the limit, they are merged into one range.
const maxLeftovers = 1024

// changed records the outcome of a write, trim or zeroing of the n bytes at off, and returns err. If the session
// ended before the operation did, the operation may still take effect, so the range is added to Unit.leftovers.
// Another host that fences the session's initiator must wait for such operations (see Settle), even though that
// initiator has no more tasks in flight.
func (k *commandCall) changed(off, n int64, err error) error {
	if err == nil || k.life.Err() == nil {
		return err
	}
	u, left := k.u, byteRange{off, n}
	u.mu.Lock()
	defer u.mu.Unlock()
	if slices.Contains(u.leftovers,
		left) { // the initiator logged in again and repeated the write, again without an answer
		return err
	}
	if len(u.leftovers) >= maxLeftovers {
		for _, r := range u.leftovers {
			end := max(left.off+left.n, r.off+r.n)
			left.off = min(left.off, r.off)
			left.n = end - left.off
		}
		u.leftovers = nil
	}
	u.leftovers = append(u.leftovers, left)
	return err
}

// Settle waits until no unfinished write from an ended session can still take effect. If ctx ends first,
// it returns an error.
func (u *Unit) Settle(ctx context.Context) error {
	select { // one caller at a time: an earlier one may have taken the leftovers and still be waiting for them
	case u.settling <- struct{}{}:
		defer func() { <-u.settling }()
	case <-ctx.Done():
		return unsettled(ctx.Err())
	}
	u.mu.Lock()
	left := u.leftovers
	u.leftovers = nil
	u.mu.Unlock()
	for i, r := range left {
		// If ctx has not ended, an error means that the unit is no longer active here. Storage then refuses
		// whatever was in flight.
		if err := u.dev.Settle(ctx, r.off, r.n); err != nil && ctx.Err() != nil {
			u.mu.Lock()
			defer u.mu.Unlock()
			u.leftovers = append(u.leftovers, left[i:]...)
			return unsettled(err)
		}
	}
	return nil
}

func unsettled(err error) error {
	return block.Wrap(block.Unavailable, err, "a write of an ended session is still unanswered")
}

// fenced completes the fencing of preempted initiators: it waits, in Settle, until their unfinished writes can no
// longer take effect. It does nothing if no registration has been preempted since its last successful call. The
// caller must hold the lock reservations.change (see acquire).
func (u *Unit) fenced(ctx context.Context) error {
	if !u.res.fencing {
		return nil
	}
	if err := u.Settle(ctx); err != nil {
		return err
	}
	u.res.fencing = false
	return nil
}
