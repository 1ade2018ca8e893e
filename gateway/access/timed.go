package access

import (
	"context"
	"time"

	"firn.io/firn/gateway/activity"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// timedDevice is a device that measures its requests.
type timedDevice struct {
	block.Device
	times *activity.Times
}

// ReadAt implements block.Device.
func (t timedDevice) ReadAt(ctx context.Context, p []byte, off int64) error {
	begin := time.Now()
	err := t.Device.ReadAt(ctx, p, off)
	t.times.Read.Since(begin)
	return err
}

// WriteAt implements block.Device.
func (t timedDevice) WriteAt(ctx context.Context, p []byte, off int64, f block.Flags) error {
	begin := time.Now()
	err := t.Device.WriteAt(ctx, p, off, f)
	t.times.Write.Since(begin)
	return err
}

// WriteBuf implements block.Device.
func (t timedDevice) WriteBuf(ctx context.Context, b *payload.Buf, off int64, f block.Flags) error {
	begin := time.Now()
	err := t.Device.WriteBuf(ctx, b, off, f)
	t.times.Write.Since(begin)
	return err
}

// Flush implements block.Device.
func (t timedDevice) Flush(ctx context.Context) error {
	begin := time.Now()
	err := t.Device.Flush(ctx)
	t.times.Flush.Since(begin)
	return err
}

// Trim implements block.Device.
func (t timedDevice) Trim(ctx context.Context, off, n int64, f block.Flags) error {
	begin := time.Now()
	err := t.Device.Trim(ctx, off, n, f)
	t.times.Trim.Since(begin)
	return err
}

// WriteZeroes implements block.Device.
func (t timedDevice) WriteZeroes(ctx context.Context, off, n int64, f block.Flags) error {
	begin := time.Now()
	err := t.Device.WriteZeroes(ctx, off, n, f)
	t.times.Zero.Since(begin)
	return err
}

// ReadMemory implements block.Device.
func (t timedDevice) ReadMemory(off int64, n int) (block.Lent, bool) {
	begin := time.Now()
	l, ok := t.Device.ReadMemory(off, n)
	if ok {
		t.times.Read.Since(begin)
	}
	return l, ok
}
