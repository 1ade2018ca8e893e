package gateway

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Volume is an attached volume. It implements block.Device (shell_device.go). ReadAsync, WriteAsync and
// ZeroAsync are the non-blocking forms of its methods, for use on the Loop.
//
// Invariants of the core:
//   - The blocks of a change are claimed in marks from before its first call to the Backend until
//     its last call is answered. Claims are disjoint.
//   - The cache drops the blocks of a change before they are sent.
//   - A change claims all its blocks at once, so claims cannot deadlock.
//   - A caller that gives up stops waiting. Its change goes on.
//   - After the attachment has ended, nothing more is sent.
type Volume struct {
	loop    loop.Loop
	backend Backend
	cache   Cache // may be nil

	// Written on the loop, read from any goroutine.
	geom  atomic.Pointer[block.Geometry]
	over  atomic.Pointer[error] // why the attachment ended
	stats volumeCounters

	limiter  *limiter
	arrivals arrivalQueue

	// Used only on the loop.
	marks   blockClaims
	merger  zeroMerger
	onEnded func(error)

	// budget bounds the bytes of the operations in flight, including those that nobody waits for
	// any more. An operation larger than the whole budget takes all of it.
	budget      *semaphore.Weighted
	budgetBytes int64
	// slow is a second budget, for slow reads. A read that has waited for slowAfter moves its share from v.budget
	// to v.slow, so that it does not hold up other operations. This happens, for example, when an object store does
	// not answer.
	slow      *semaphore.Weighted
	slowAfter time.Duration
	changes   sync.Pool // *pending
	reads     sync.Pool // *pendingRead

	notifyMu sync.Mutex
	notify   map[int]func(block.Geometry)
	notifyID int
}

const (
	// maxBytesInFlight is enough for a queue of 64 requests of 1 MiB.
	maxBytesInFlight = 64 << 20
	// slowAfter is longer than any read takes while storage works.
	slowAfter = time.Second
	// slowShare is the size of the budget for slow reads, as a multiple of the normal one.
	// Frontends never have that much in flight.
	slowShare = 16
)

// NewVolume returns a Volume that serves an attached volume. Call it on the loop. c may be nil. If
// ended is not nil, it is called on the loop when the attachment is over.
func NewVolume(l loop.Loop, b Backend, c Cache, ended func(error)) *Volume {
	v := &Volume{loop: l, backend: b, cache: c, onEnded: ended, slowAfter: slowAfter,
		notify: map[int]func(block.Geometry){}}
	v.setBudget(maxBytesInFlight)
	v.changes.New = func() any { return newPending(v) }
	v.reads.New = func() any { return newPendingRead(v) }
	v.merger.v = v
	g := b.Geometry()
	v.limiter = newLimiter(g.Limits)
	v.geom.Store(&g)
	if c != nil {
		c.Begin(v.marks.changing)
	}
	b.Watch(v.changed, v.end)
	return v
}

func (v *Volume) setBudget(bytes int64) {
	v.budgetBytes, v.budget, v.slow = bytes, semaphore.NewWeighted(bytes), semaphore.NewWeighted(slowShare*bytes)
}

// Geometry implements block.Device.
func (v *Volume) Geometry() block.Geometry { return *v.geom.Load() }

func (v *Volume) changed() {
	g := v.backend.Geometry()
	if v.cache != nil {
		v.cache.Resize(g.SizeBytes)
	}
	if old := *v.geom.Swap(&g); old.Limits != g.Limits {
		v.limiter.set(g.Limits)
		if old.Limits = g.Limits; old == g {
			return // initiators would be told of a new capacity
		}
	}
	v.notifyMu.Lock()
	defer v.notifyMu.Unlock()
	for _, f := range v.notify {
		f(g)
	}
}

// NotifyResize implements block.Device. f is called on the loop. It must not block or call
// stop.
func (v *Volume) NotifyResize(f func(block.Geometry)) (stop func()) {
	v.notifyMu.Lock()
	defer v.notifyMu.Unlock()
	id := v.notifyID
	v.notifyID++
	v.notify[id] = f
	return func() {
		v.notifyMu.Lock()
		defer v.notifyMu.Unlock()
		delete(v.notify, id)
	}
}

// Ended returns why the attachment has ended, or nil.
func (v *Volume) Ended() error {
	if over := v.over.Load(); over != nil {
		return *over
	}
	return nil
}

func (v *Volume) end(err error) {
	if v.over.Load() != nil {
		return
	}
	if v.cache != nil {
		v.cache.End(false)
	}
	v.over.Store(&err)
	v.limiter.lift()
	v.merger.next()
	if v.onEnded != nil {
		v.onEnded(err)
	}
}

// Detach ends the attachment. Call it on the loop. Operations in flight fail. The callback done is called when
// other gateways can attach the volume.
func (v *Volume) Detach(done func(error)) {
	err := block.Errorf(block.Canceled, "volume %q was detached", v.Geometry().Name)
	v.over.CompareAndSwap(nil, &err)
	v.limiter.lift()
	v.merger.next()
	if v.cache != nil {
		v.cache.End(true)
	}
	v.backend.Close(done)
}

// refusal returns the reason why an operation is impossible, as far as the gateway knows, or nil.
func (v *Volume) refusal(off, n int64, change bool) error {
	if over := v.over.Load(); over != nil {
		return *over
	}
	g := v.geom.Load()
	switch {
	case off < 0 || n < 0 || off > g.SizeBytes || n > g.SizeBytes-off:
		return block.Errorf(block.OutOfRange, "%d bytes at %d are beyond the %d bytes of volume %q",
			n, off, g.SizeBytes, g.Name)
	case change && g.ReadOnly:
		return block.Errorf(block.ReadOnly, "volume %q is read-only", g.Name)
	}
	return nil
}

// check is like refusal, but also fails if the caller has given up.
func (v *Volume) check(ctx context.Context, off, n int64, change bool) error {
	err := v.refusal(off, n, change)
	if err == nil && ctx.Err() != nil {
		return canceled(ctx)
	}
	return err
}

// claim requests the blocks of m.
func (v *Volume) claim(m *blockClaim) {
	if !v.marks.claim(m) {
		v.stats.waited.Add(1)
	}
}

// volumeCounters holds counts since the volume was attached.
type volumeCounters struct {
	reads, lent, readBytes, writes, writtenBytes, zeroes, zeroedBytes, flushes, edges, waited, abandoned, joined,
	joins atomic.Uint64
}

// Stats reports what a volume has done since it was attached.
type Stats struct {
	Reads, ReadBytes, Writes, WrittenBytes, Zeroes, ZeroedBytes, Flushes uint64
	// Lent counts reads that were answered from memory at once.
	Lent uint64
	// Copied and SSD count reads on the loop that the cache answered from memory and from the SSD.
	// One read of a client may cause several, and unaligned changes also cause some.
	Copied, SSD uint64
	// EdgeReads counts blocks that were read to complete unaligned changes.
	EdgeReads uint64
	// Waited counts changes that waited for another change of the same blocks.
	Waited uint64
	// Abandoned counts operations whose caller gave up.
	Abandoned uint64
	// Joined counts large zeroing changes that the merger combined, and Joins the changes that resulted.
	Joined, Joins uint64
	// Limited is for how long the volume's limits have held requests back, and Crowded the same for busy disks.
	Limited, Crowded time.Duration
}

// Stats returns the current counts. Any goroutine may call it.
func (v *Volume) Stats() Stats {
	s := &v.stats
	out := Stats{
		Reads:        s.reads.Load(),
		Lent:         s.lent.Load(),
		ReadBytes:    s.readBytes.Load(),
		Writes:       s.writes.Load(),
		WrittenBytes: s.writtenBytes.Load(),
		Zeroes:       s.zeroes.Load(),
		ZeroedBytes:  s.zeroedBytes.Load(),
		Flushes:      s.flushes.Load(),
		EdgeReads:    s.edges.Load(),
		Waited:       s.waited.Load(),
		Abandoned:    s.abandoned.Load(),
		Joined:       s.joined.Load(),
		Joins:        s.joins.Load(),
		Limited:      time.Duration(v.limiter.held.Load()),
	}
	if b, ok := v.backend.(interface{ Crowded() time.Duration }); ok {
		out.Crowded = b.Crowded()
	}
	if v.cache != nil {
		out.Copied, out.SSD = v.cache.Hits()
	}
	return out
}

// WriteAsync writes p at off. Call it on the loop; done is called there too. p is not used after WriteAsync
// returns. The Async methods have no budget, so their caller must limit how many are in flight.
func (v *Volume) WriteAsync(ctx context.Context, p []byte, off int64, done func(error)) {
	if !v.ready(ctx, off, int64(len(p)), true, done) {
		return
	}
	c := &changeOp{}
	c.init(v)
	c.prepareWrite(p, off, v.geom.Load().SizeBytes)
	v.run(ctx, c, done)
}

// ZeroAsync makes [off, off+n) zero. Call it on the loop; done is called there too.
func (v *Volume) ZeroAsync(ctx context.Context, off, n int64, done func(error)) {
	if !v.ready(ctx, off, n, true, done) {
		return
	}
	c := &changeOp{}
	c.init(v)
	c.prepareZero(off, n, v.geom.Load().SizeBytes)
	v.run(ctx, c, done)
}

func (v *Volume) run(ctx context.Context, c *changeOp, done func(error)) {
	c.ctx = ctx
	c.finish = func() { done(c.err) }
	c.start()
}

// ready reports whether an operation has to be carried out. If the operation is refused or empty, ready posts
// its answer to done and returns false.
func (v *Volume) ready(ctx context.Context, off, n int64, change bool, done func(error)) bool {
	if err := v.check(ctx, off, n, change); err != nil || n == 0 {
		v.loop.Post(func() { done(err) })
		return false
	}
	return true
}

// ReadAsync reads n bytes at off. Call it on the loop; done is called there too.
func (v *Volume) ReadAsync(ctx context.Context, off int64, n int, done func([]byte, error)) {
	if !v.ready(ctx, off, int64(n), false, func(err error) { done(nil, err) }) {
		return
	}
	r := &readOp{v: v}
	r.prepare(ctx, off, n)
	r.finish = func() {
		p := make([]byte, n)
		r.copyTo(p)
		if r.err != nil {
			p = nil
		}
		done(p, r.err)
	}
	r.start()
}
