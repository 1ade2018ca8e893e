package gateway

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

var _ block.Device = (*Volume)(nil)

// opWaiter lets a caller wait for an operation on the loop. If the operation is answered first, ownership of it
// returns to the caller. If the caller gives up first, the loop keeps the operation and still finishes it.
type opWaiter struct {
	state atomic.Int32
	woken chan struct{} // has capacity 1
}

const (
	waiting int32 = iota
	responded
	abandoned
)

// respond wakes the caller. It returns false if the caller has given up.
func (w *opWaiter) respond() bool {
	if !w.state.CompareAndSwap(waiting, responded) {
		return false
	}
	w.woken <- struct{}{}
	return true
}

// wait returns true if the operation was answered, or false if ctx ended first.
func (w *opWaiter) wait(ctx context.Context) bool {
	select {
	case <-w.woken:
		return true
	case <-ctx.Done():
	}
	if w.state.CompareAndSwap(waiting, abandoned) {
		return false
	}
	<-w.woken
	return true
}

// call starts an operation on the loop, and waits for its result or for the end of ctx.
func (v *Volume) call(ctx context.Context, start func(done func(error))) error {
	result := make(chan error, 1)
	v.loop.Post(func() { start(func(err error) { result <- err }) })
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return canceled(ctx)
	}
}

// pendingChange is a change with a waiting caller.
type pendingChange struct {
	changeOp
	opWaiter
	weight  int64
	arrival uint64 // its number in Volume.arrivals
	parted  bool   // the caller has given up, and either ended() or left() has run; used on the loop
	startFn func() // bound once, so that posting does not allocate
	endFn   func()
	leftFn  func()
}

func newPending(v *Volume) *pendingChange {
	p := &pendingChange{opWaiter: opWaiter{woken: make(chan struct{}, 1)}}
	p.changeOp.init(v)
	p.startFn, p.endFn, p.leftFn = p.changeOp.start, p.ended, p.left
	return p
}

// ended is called on the loop when the change has finished. It returns the change's budget and wakes the caller.
func (p *pendingChange) ended() {
	p.v.budget.Release(p.weight)
	if !p.respond() {
		p.v.stats.abandoned.Add(1)
		p.part()
	}
}

// shedBytes is the budget an abandoned change keeps after its buffers are released.
const shedBytes = 1 << 10

// left runs on the loop when the caller has given up. The data are no longer needed: the Backend
// releases the buffers that were sent (Backend.Write), and a change that still waits for its blocks
// will not be sent. Without this, a client that keeps giving up and repeating unanswered writes would
// use up the budget.
func (p *pendingChange) left() {
	if !p.parted {
		if !p.held {
			p.shed()
		}
		rest := min(p.weight, shedBytes)
		p.v.budget.Release(p.weight - rest)
		p.weight = rest
	}
	p.part()
}

// part is called twice for an abandoned change: once when the caller has given up, and once when the change has
// finished, in either order. The second call recycles p.
func (p *pendingChange) part() {
	if p.parted {
		p.recycle()
		return
	}
	p.parted = true
}

func (p *pendingChange) recycle() {
	v := p.v
	p.parted = false
	p.changeOp.reset()
	p.state.Store(waiting)
	v.changes.Put(p)
}

// enter checks an operation before it is posted, and acquires the operation's share of the budget. The share is
// rounded up to whole blocks, since buffers hold whole blocks.
func (v *Volume) enter(ctx context.Context, off, n int64, change bool) (weight int64, err error) {
	if err := v.check(ctx, off, n, change); err != nil || n == 0 {
		return 0, err
	}
	blocks := spanOf(off, n)
	weight = min(int64(blocks.to-blocks.from)*block.Size, v.budgetBytes)
	if v.budget.Acquire(ctx, weight) != nil {
		return 0, canceled(ctx)
	}
	return weight, nil
}

// await posts a prepared change and waits for it.
func (v *Volume) await(ctx context.Context, p *pendingChange) error {
	p.ctx, p.finish = ctx, p.endFn
	v.loop.Enter(p.startFn)
	v.arrivals.remove(p.arrival)
	if !p.wait(ctx) {
		v.loop.Post(p.leftFn)
		return canceled(ctx)
	}
	err := p.err
	p.recycle()
	return err
}

// WriteAt implements block.Device.
func (v *Volume) WriteAt(ctx context.Context, p []byte, off int64, _ block.Flags) error {
	n := int64(len(p))
	c, err := v.arrive(ctx, off, n, n, n)
	if c == nil {
		return err
	}
	c.prepareWrite(p, off, v.geom.Load().SizeBytes)
	v.stats.writes.Add(1)
	v.stats.writtenBytes.Add(uint64(len(p)))
	return v.await(ctx, c)
}

// WriteBuf implements block.Device.
func (v *Volume) WriteBuf(ctx context.Context, b *payload.Buf, off int64, _ block.Flags) error {
	defer b.Release()
	n := int64(b.Len())
	c, err := v.arrive(ctx, off, n, n, n)
	if c == nil {
		return err
	}
	c.prepareBuf(b, off, v.geom.Load().SizeBytes)
	v.stats.writes.Add(1)
	v.stats.writtenBytes.Add(uint64(b.Len()))
	return v.await(ctx, c)
}

// Trim implements block.Device.
func (v *Volume) Trim(ctx context.Context, off, n int64, _ block.Flags) error {
	return v.WriteZeroes(ctx, off, n, 0)
}

// WriteZeroes implements block.Device. It is always fast, and it always frees the space.
func (v *Volume) WriteZeroes(ctx context.Context, off, n int64, _ block.Flags) error {
	// Only the partial blocks at the ends are held in memory.
	c, err := v.arrive(ctx, off, n, 0, min(n, 2*block.Size))
	if c == nil {
		return err
	}
	c.prepareZero(off, n, v.geom.Load().SizeBytes)
	v.stats.zeroes.Add(1)
	v.stats.zeroedBytes.Add(uint64(n))
	return v.await(ctx, c)
}

// Flush implements block.Device. Every write was durable before it was answered (W1), so there is
// nothing to wait for.
func (v *Volume) Flush(ctx context.Context) error {
	v.stats.flushes.Add(1)
	return v.check(ctx, 0, 0, false)
}

// pendingRead is a read whose caller waits for it.
type pendingRead struct {
	readOp
	opWaiter
	weight  int64
	budget  *semaphore.Weighted // the budget that weight was taken from
	timer   *time.Timer
	startFn func()
	endFn   func()
}

func newPendingRead(v *Volume) *pendingRead {
	p := &pendingRead{readOp: readOp{v: v}, opWaiter: opWaiter{woken: make(chan struct{}, 1)},
		timer: time.NewTimer(v.slowAfter)}
	p.startFn, p.endFn = p.readOp.start, p.ended
	return p
}

// wait is like opWaiter.wait, but moves the read's weight to the slow budget after slowAfter.
func (p *pendingRead) wait(ctx context.Context) bool {
	p.timer.Reset(p.v.slowAfter)
	defer p.timer.Stop()
	select {
	case <-p.woken:
		return true
	case <-ctx.Done():
	case <-p.timer.C:
		if p.v.slow.TryAcquire(p.weight) {
			p.v.budget.Release(p.weight)
			p.budget = p.v.slow
		}
	}
	return p.opWaiter.wait(ctx)
}

// ended is called on the loop when the read has finished. It wakes the caller, or cleans up if the caller has given
// up.
func (p *pendingRead) ended() {
	if !p.respond() {
		p.v.stats.abandoned.Add(1)
		p.drop()
		p.recycle()
	}
}

func (p *pendingRead) recycle() {
	v := p.v
	p.budget.Release(p.weight)
	p.readOp.reset()
	p.state.Store(waiting)
	v.reads.Put(p)
}

// ReadAt implements block.Device.
func (v *Volume) ReadAt(ctx context.Context, p []byte, off int64) error {
	v.limit(ctx, off, int64(len(p)), int64(len(p)), false)
	weight, err := v.enter(ctx, off, int64(len(p)), false)
	if err != nil || len(p) == 0 {
		return err
	}
	r := v.reads.Get().(*pendingRead)
	r.prepare(ctx, off, len(p))
	r.weight, r.budget, r.finish = weight, v.budget, r.endFn
	v.stats.reads.Add(1)
	v.stats.readBytes.Add(uint64(len(p)))
	v.loop.Enter(r.startFn)
	if !r.wait(ctx) {
		return canceled(ctx)
	}
	r.copyTo(p)
	err = r.err
	r.recycle()
	return err
}

// ReadMemory implements block.Device. It finds nothing without a cache. With limits it leaves all reads to ReadAt,
// since frontends borrow in parts, which cannot be counted as requests.
func (v *Volume) ReadMemory(off int64, n int) (block.Lent, bool) {
	if v.cache == nil || v.limiter.on.Load() || v.refusal(off, int64(n), false) != nil {
		return nil, false
	}
	l, ok := v.cache.ReadMemory(off, n)
	if ok {
		v.stats.reads.Add(1)
		v.stats.lent.Add(1)
		v.stats.readBytes.Add(uint64(n))
	}
	return l, ok
}

// Settle implements block.Device. It waits for earlier changes of these blocks by claiming the
// blocks and releasing them at once.
func (v *Volume) Settle(ctx context.Context, off, n int64) error {
	if err := v.refusal(off, n, false); err != nil || n == 0 {
		return err
	}
	return v.call(ctx, func(done func(error)) {
		m := &blockClaim{blockRange: spanOf(off, n)}
		m.granted = func() {
			v.marks.release(m)
			done(nil)
		}
		v.claim(m)
	})
}

// Extents implements block.Device.
func (v *Volume) Extents(ctx context.Context, dst []block.Extent, off, n int64, limit int) ([]block.Extent, error) {
	if err := v.refusal(off, n, false); err != nil || n == 0 {
		return dst, err
	}
	if ctx.Err() != nil {
		return dst, canceled(ctx)
	}
	w := opWaiter{woken: make(chan struct{}, 1)}
	m := &mapOp{v: v, ctx: ctx, off: off, left: n, max: max(1, limit)}
	m.finish = func() { w.respond() }
	v.loop.Enter(m.start)
	if !w.wait(ctx) {
		return dst, canceled(ctx)
	}
	return append(dst, m.extents...), m.err
}
