package gateway

import (
	"context"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

// arrivalQueue holds the changes that are on their way to the loop. A change may wait there for limits or for budget,
// and its client may die meanwhile. No later change of the same blocks overtakes it (F10).
type arrivalQueue struct {
	mu      sync.Mutex
	last    uint64
	changes []arrival // oldest first
}

type arrival struct {
	blockRange
	number uint64
	left   chan struct{} // made when a later change waits for this one
}

// add queues a change, and returns its number.
func (q *arrivalQueue) add(blocks blockRange) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.last++
	q.changes = append(q.changes, arrival{blockRange: blocks, number: q.last})
	return q.last
}

func (q *arrivalQueue) index(number uint64) int {
	return slices.IndexFunc(q.changes, func(a arrival) bool { return a.number == number })
}

// await returns when no earlier change of the same blocks is queued, or when ctx has ended. The wait counts towards
// maxHold.
func (q *arrivalQueue) await(ctx context.Context, number uint64) {
	for left := q.ahead(number); left != nil; left = q.ahead(number) {
		began := time.Now()
		select {
		case <-left:
			*block.HoldOf(ctx) += time.Since(began)
		case <-ctx.Done():
			return
		}
	}
}

// ahead returns a channel that is closed when the previous change of the same blocks leaves, or nil.
func (q *arrivalQueue) ahead(number uint64) <-chan struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	at := q.index(number)
	for i := at - 1; i >= 0; i-- {
		if a := &q.changes[i]; a.overlaps(q.changes[at].blockRange) {
			if a.left == nil {
				a.left = make(chan struct{})
			}
			return a.left
		}
	}
	return nil
}

func (q *arrivalQueue) remove(number uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	at := q.index(number)
	if left := q.changes[at].left; left != nil {
		close(left)
	}
	q.changes = slices.Delete(q.changes, at, at+1)
}

// arrive takes a change of the n bytes at off through the limits and the budget. The change transfers moved bytes,
// and keeps held bytes in memory. The caller must prepare the result and pass it to Volume.await, unless it is nil.
func (v *Volume) arrive(ctx context.Context, off, n, moved, held int64) (*pendingChange, error) {
	if err := v.check(ctx, off, n, true); err != nil || n == 0 {
		return nil, err
	}
	number := v.arrivals.add(spanOf(off, n))
	if v.limiter.on.Load() {
		ctx = block.WithHold(ctx, block.HoldOf(ctx)) // both waits add to one sum
	}
	v.arrivals.await(ctx, number)
	v.limit(ctx, off, n, moved, true)
	weight, err := v.enter(ctx, off, held, true)
	if err != nil {
		v.arrivals.remove(number)
		return nil, err
	}
	p := v.changes.Get().(*pendingChange)
	p.arrival, p.weight = number, weight
	return p, nil
}
