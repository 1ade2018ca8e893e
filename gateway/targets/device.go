package targets

import (
	"context"
	"sync"
	"time"

	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// attachedUse counts what a unit does on one attachment: the operations in flight, and the commands
// that they belong to. A command may have several operations, and all of them must go to the same
// attachment: if another gateway owned the volume in between, a command could overwrite that
// gateway's writes with data read before them.
type attachedUse struct {
	*gateway.Handle
	leave func() // ends a command

	mu       sync.Mutex
	inFlight int
	commands int
	closed   bool
	over     bool
	idle     chan struct{} // closed when closed is set and nothing is in flight
	quiet    chan struct{} // closed when over is set and no command runs
}

func newAttachedUse(h *gateway.Handle) *attachedUse {
	a := &attachedUse{Handle: h, idle: make(chan struct{}), quiet: make(chan struct{})}
	a.leave = a.endCommand
	return a
}

// beginCommand counts a new command. It returns false if the attachment takes no more commands.
func (a *attachedUse) beginCommand() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.over {
		return false
	}
	a.commands++
	return true
}

func (a *attachedUse) endCommand() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.commands--
	if a.over && a.commands == 0 {
		close(a.quiet)
	}
}

// finish stops new commands.
func (a *attachedUse) finish() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.over {
		return
	}
	a.over = true
	if a.commands == 0 {
		close(a.quiet)
	}
}

func (a *attachedUse) begin() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed {
		return false
	}
	a.inFlight++
	return true
}

func (a *attachedUse) end() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.inFlight--
	if a.closed && a.inFlight == 0 {
		close(a.idle)
	}
}

// drain stops new operations. It returns true once nothing is in flight, and false if ctx ends
// first.
func (a *attachedUse) drain(ctx context.Context) bool {
	a.mu.Lock()
	if !a.closed {
		a.closed = true
		if a.inFlight == 0 {
			close(a.idle)
		}
	}
	a.mu.Unlock()
	select {
	case <-a.idle:
		return true
	case <-ctx.Done():
		return false
	}
}

// begin counts a new operation and returns the attachment that it must use.
func (u *sharedUnit) begin() (*attachedUse, error) {
	if a := u.now.Load(); a != nil && a.begin() {
		return a, nil
	}
	return nil, u.standbyError()
}

// beginChange is like begin, but first waits for the backlog of NBD clients that have left (F10).
func (u *sharedUnit) beginChange(ctx context.Context) (*attachedUse, error) {
	if err := u.v.gate.AwaitBacklog(ctx, u.id, access.ISCSIChange); err != nil {
		return nil, err
	}
	return u.begin()
}

// end counts an operation as ended. If err says that the attachment is over, because another gateway took
// the volume or it was detached here, end makes the unit standby. While ctx is live, an error of kind
// Canceled always means that the attachment is over.
func (u *sharedUnit) end(ctx context.Context, a *attachedUse, err error) error {
	a.end()
	switch {
	case err == nil:
	case block.KindOf(err) == block.Fenced, block.KindOf(err) == block.Canceled && ctx.Err() == nil:
		u.lost(a, err)
		return block.Wrap(block.Fenced, err, "volume %q is standby here", u.name)
	}
	return err
}

// Geometry implements block.Device.
func (u *sharedUnit) Geometry() block.Geometry {
	if a := u.now.Load(); a != nil {
		return a.Handle.Geometry()
	}
	return *u.geometry.Load()
}

// NotifyResize implements block.Device. It supports one caller, the unit.
func (u *sharedUnit) NotifyResize(f func(block.Geometry)) (stop func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.resize = f
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.resize = nil
	}
}

func (u *sharedUnit) resized(g block.Geometry) {
	u.mu.Lock()
	f := u.resize
	u.mu.Unlock()
	if f != nil {
		f(g)
	}
}

// known stores g, the geometry according to the metadata store. The unit reports that geometry while the volume is
// not attached here.
func (u *sharedUnit) known(g block.Geometry) {
	before := u.geometry.Swap(&g)
	if u.now.Load() == nil && before.SizeBytes != g.SizeBytes {
		u.resized(g)
	}
}

// refreshGeometry reads the geometry of a new unit again, because the unit missed any change that
// happened before it was added to Server.units.
func (u *sharedUnit) refreshGeometry(ctx context.Context) error {
	made := u.geometry.Load()
	g, err := u.v.gateway.Find(ctx, u.id.String())
	if err == nil && u.geometry.CompareAndSwap(made, &g) && g.SizeBytes != made.SizeBytes {
		u.resized(g)
	}
	return err
}

// readTimeout is the timeout of operations that read. After 30 s without an answer, an initiator usually resets
// the unit, which aborts all of the initiator's commands on that unit. A command that is answered with BUSY
// before then is simply retried.
const readTimeout = 20 * time.Second

// within runs an operation that reads, with patience as its timeout. On a timeout it returns an error of kind
// Unavailable. This happens, for example, when the object store with the cold data is unreachable.
func (u *sharedUnit) within(ctx context.Context, do func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	err := do(limited)
	if err != nil && limited.Err() != nil && ctx.Err() == nil {
		return block.Wrap(block.Unavailable, err, "volume %q did not answer for %v", u.name, readTimeout)
	}
	return err
}

// ReadAt implements block.Device.
func (u *sharedUnit) ReadAt(ctx context.Context, p []byte, off int64) error {
	a, err := u.begin()
	if err != nil {
		return err
	}
	return u.end(ctx, a, u.within(ctx, func(ctx context.Context) error { return a.ReadAt(ctx, p, off) }))
}

// ReadMemory implements block.Device. It is not counted as an operation: it never waits, and
// an ended attachment lends no memory.
func (u *sharedUnit) ReadMemory(off int64, n int) (block.Lent, bool) {
	if a := u.now.Load(); a != nil {
		return a.ReadMemory(off, n)
	}
	return nil, false
}

// Prefetch implements block.Device. It is not counted as an operation, so a hand-over of the
// volume does not wait for it.
func (u *sharedUnit) Prefetch(ctx context.Context, off, n int64) error {
	a := u.now.Load()
	if a == nil {
		return u.standbyError()
	}
	err := a.Prefetch(ctx, off, n)
	if err != nil && block.KindOf(err) == block.Canceled && ctx.Err() == nil {
		return u.standbyError()
	}
	return err
}

// WriteAt implements block.Device.
func (u *sharedUnit) WriteAt(ctx context.Context, p []byte, off int64, f block.Flags) error {
	a, err := u.beginChange(ctx)
	if err != nil {
		return err
	}
	if (off|int64(len(p)))%block.Size == 0 {
		return u.end(ctx, a, a.WriteAt(ctx, p, off, f))
	}
	// An unaligned write reads the blocks at its ends first. If within gives up after the write was
	// sent, the write is treated like one that an initiator has aborted: the next write of these
	// blocks waits until the outcome is known.
	return u.end(ctx, a, u.within(ctx, func(ctx context.Context) error { return a.WriteAt(ctx, p, off, f) }))
}

// WriteBuf implements block.Device. It handles unaligned writes as WriteAt does.
func (u *sharedUnit) WriteBuf(ctx context.Context, b *payload.Buf, off int64, f block.Flags) error {
	a, err := u.beginChange(ctx)
	if err != nil {
		b.Release()
		return err
	}
	if (off|int64(b.Len()))%block.Size == 0 {
		return u.end(ctx, a, a.WriteBuf(ctx, b, off, f))
	}
	return u.end(ctx, a, u.within(ctx, func(ctx context.Context) error { return a.WriteBuf(ctx, b, off, f) }))
}

// Settle implements block.Device.
func (u *sharedUnit) Settle(ctx context.Context, off, n int64) error {
	a, err := u.begin()
	if err != nil {
		return err
	}
	return u.end(ctx, a, a.Settle(ctx, off, n))
}

// Flush implements block.Device.
func (u *sharedUnit) Flush(ctx context.Context) error {
	a, err := u.begin()
	if err != nil {
		return err
	}
	return u.end(ctx, a, a.Flush(ctx))
}

// Trim implements block.Device.
func (u *sharedUnit) Trim(ctx context.Context, off, n int64, f block.Flags) error {
	a, err := u.beginChange(ctx)
	if err != nil {
		return err
	}
	return u.end(ctx, a, a.Trim(ctx, off, n, f))
}

// WriteZeroes implements block.Device.
func (u *sharedUnit) WriteZeroes(ctx context.Context, off, n int64, f block.Flags) error {
	a, err := u.beginChange(ctx)
	if err != nil {
		return err
	}
	return u.end(ctx, a, a.WriteZeroes(ctx, off, n, f))
}

// Extents implements block.Device.
func (u *sharedUnit) Extents(ctx context.Context, dst []block.Extent, off, n int64, limit int) ([]block.Extent, error) {
	a, err := u.begin()
	if err != nil {
		return dst, err
	}
	dst, err = a.Extents(ctx, dst, off, n, limit)
	return dst, u.end(ctx, a, err)
}
