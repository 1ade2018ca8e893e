package loop

import (
	"context"
	"errors"

	"firn.io/firn/internal/block"
)

// callResult is the result of a call on the loop.
type callResult[T any] struct {
	value T
	err   error
}

// Await runs start on l and waits for its result. If ctx ends first and the call succeeds afterwards, the result
// goes to the callback late, which may be nil.
func Await[T any](ctx context.Context, l Loop, start func(done func(T, error)), late func(T)) (T, error) {
	answers := make(chan callResult[T], 1)
	l.Post(func() { start(func(v T, err error) { answers <- callResult[T]{v, err} }) })
	select {
	case a := <-answers:
		return a.value, a.err
	case <-ctx.Done():
	}
	if late != nil {
		go func() {
			if a := <-answers; a.err == nil {
				late(a.value)
			}
		}()
	}
	var none T
	kind := block.Canceled
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		kind = block.Unavailable
	}
	return none, block.Wrap(kind, ctx.Err(), "no answer from the cluster in time")
}
