package nbd

import (
	"slices"
	"sync"
)

// memoryBudget limits the payload memory of all connections. Each connection may always hold reserveBytes, so
// that connections to a hung volume cannot starve the others. Anything beyond that counts against a
// shared total.
type memoryBudget struct {
	mu sync.Mutex
	// free is what is left of the total.
	free  int64
	inUse int64
	// waiting is in order of arrival.
	waiting []*budgetWaiter
}

// connBudget is one connection's share of the budget. limit is the most bytes that the connection may hold.
type connBudget struct {
	b     *memoryBudget
	limit int64
	held  int64
}

// budgetWaiter is a connection's reading goroutine while it waits for bytes.
type budgetWaiter struct {
	a     *connBudget
	n     int64
	ready chan struct{}
}

func newBudget(total int64) *memoryBudget { return &memoryBudget{free: total} }

func newAllowance(b *memoryBudget, limit int64) *connBudget { return &connBudget{b: b, limit: limit} }

// shared returns how much of a connection's memory counts against the shared total. held is the number of
// bytes that the connection holds.
func shared(held int64) int64 { return max(0, held-reserveBytes) }

// need returns how many of n further bytes would count against the shared total. The budget must be locked.
func (a *connBudget) need(n int64) int64 { return shared(a.held+n) - shared(a.held) }

// sated reports whether the connection must release memory before it gets n more bytes. It stops at maxHoard times
// what is still free, so that a few connections to slow volumes leave memory for the others.
func (a *connBudget) sated(n int64) bool {
	const maxHoard = 2
	return a.held+n > a.limit || shared(a.held) > maxHoard*a.b.free
}

func (a *connBudget) grant(n int64) {
	a.b.free -= a.need(n)
	a.held += n
	a.b.inUse += n
}

// try takes n bytes if they are free now and nobody else is already waiting for them.
func (a *connBudget) try(n int64) (budgetCharge, bool) {
	b := a.b
	b.mu.Lock()
	defer b.mu.Unlock()
	need := a.need(n)
	if a.sated(n) || need > 0 && (need > b.free || len(b.waiting) > 0) {
		return budgetCharge{}, false
	}
	a.grant(n)
	return budgetCharge{a, n}, true
}

// begin takes n bytes, which must not exceed a.limit. If they are not free, it returns a queued waiter,
// whose ready channel is closed when the bytes are granted. Only the goroutine that reads the connection
// calls begin. That goroutine holds no resource that other goroutines need, so waiting cannot deadlock.
func (a *connBudget) begin(n int64) (*budgetWaiter, budgetCharge) {
	if c, ok := a.try(n); ok {
		return nil, c
	}
	b := a.b
	w := &budgetWaiter{a, n, make(chan struct{})}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.waiting = append(b.waiting, w)
	b.wake()
	return w, budgetCharge{}
}

// giveUp ends a wait with err, unless the bytes were granted in the meantime.
func (a *connBudget) giveUp(w *budgetWaiter, err error) (budgetCharge, error) {
	b := a.b
	b.mu.Lock()
	defer b.mu.Unlock()
	i := slices.Index(b.waiting, w)
	if i < 0 {
		return budgetCharge{a, w.n}, nil
	}
	b.waiting = slices.Delete(b.waiting, i, i+1)
	b.wake()
	return budgetCharge{}, err
}

// wake grants bytes to the waiters, in order of arrival. The budget must be locked. Once a waiter finds too little
// of the shared total free, those behind it are served only if they stay within their own reserveBytes.
func (b *memoryBudget) wake() {
	short := false
	b.waiting = slices.DeleteFunc(b.waiting, func(w *budgetWaiter) bool {
		if w.a.sated(w.n) {
			return false
		}
		if need := w.a.need(w.n); need > 0 && (short || need > b.free) {
			short = true
			return false
		}
		w.a.grant(w.n)
		close(w.ready)
		return true
	})
}

func (b *memoryBudget) used() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.inUse
}

// budgetCharge is a number of bytes taken from an allowance. The zero charge holds none.
type budgetCharge struct {
	from  *connBudget
	bytes int64
}

func (c budgetCharge) release() {
	if c.from == nil {
		return
	}
	b := c.from.b
	b.mu.Lock()
	defer b.mu.Unlock()
	b.free += shared(c.from.held) - shared(c.from.held-c.bytes)
	c.from.held -= c.bytes
	b.inUse -= c.bytes
	if len(b.waiting) > 0 {
		b.wake()
	}
}

// split moves n bytes of the charge into a charge of their own.
func (c *budgetCharge) split(n int64) budgetCharge {
	c.bytes -= n
	return budgetCharge{c.from, n}
}
