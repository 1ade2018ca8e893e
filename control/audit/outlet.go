package audit

import (
	"context"
	"slices"
	"sync"
	"time"
)

const (
	// maxWaiting bounds the entries of each kind that wait for the file, and those that wait for etcd.
	maxWaiting = 2048
	// maxBatch bounds the entries of one write. With entries of the largest size, etcd still takes it.
	maxBatch = 64
	// retryAfter is the pause after a write that has failed.
	retryAfter = time.Second
)

// outlet queues the entries for one destination, so that a slow one holds up neither the doors nor the other one.
type outlet struct {
	name string
	wake chan struct{}
	// turn holds the function that writes, while nobody uses it. It is empty until the outlet runs.
	turn chan writeFunc

	mu           sync.Mutex
	waiting      []Entry
	ofKind       map[Kind]int
	lost, untold int64 // events: all, and those that no entry has reported yet
	failure      error // of the last write
}

// writeFunc writes a batch, which may be empty. After an error, it gets the same entries again.
type writeFunc func(context.Context, []Entry) error

func newOutlet(name string) *outlet {
	return &outlet{name: name, wake: make(chan struct{}, 1), turn: make(chan writeFunc, 1), ofKind: map[Kind]int{}}
}

func (o *outlet) add(e Entry) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.ofKind[e.Kind] >= maxWaiting {
		o.lost, o.untold = o.lost+e.Count, o.untold+e.Count
		return
	}
	o.ofKind[e.Kind]++
	o.waiting = append(o.waiting, e)
	o.rouse()
}

func (o *outlet) rouse() {
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

// tellLosses queues the entry that report makes of the number of events lost, once there is room for it.
func (o *outlet) tellLosses(report func(lost int64) Entry) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.untold > 0 && o.failure == nil && o.ofKind[Change] < maxWaiting {
		o.ofKind[Change]++
		o.waiting, o.untold = append(o.waiting, report(o.untold)), 0
		o.rouse()
	}
}

func (o *outlet) state() (waiting int, lost int64, failure error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.waiting), o.lost, o.failure
}

// flush writes the entries that wait now.
func (o *outlet) flush(ctx context.Context) error {
	var write writeFunc
	select {
	case write = <-o.turn:
		defer func() { o.turn <- write }()
	case <-ctx.Done():
		return ctx.Err()
	}
	for left, _, _ := o.state(); ; {
		o.mu.Lock()
		batch := slices.Clone(o.waiting[:min(left, maxBatch)])
		o.mu.Unlock()
		err := write(ctx, batch)
		o.written(batch, err)
		if left -= len(batch); err != nil || left == 0 {
			return err
		}
	}
}

func (o *outlet) written(batch []Entry, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.failure = err; err != nil {
		return
	}
	o.waiting = slices.Delete(o.waiting, 0, len(batch))
	for _, e := range batch {
		o.ofKind[e.Kind]--
	}
}

// run writes entries as they come, until ctx ends. Those that come during the pause after a write go together.
func (o *outlet) run(ctx context.Context, write writeFunc, pause time.Duration) {
	o.turn <- write
	for {
		select {
		case <-o.wake:
		case <-ctx.Done():
			return
		}
		wait := pause
		if o.flush(ctx) != nil {
			wait = retryAfter
			o.rouse()
		}
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return
		}
	}
}
