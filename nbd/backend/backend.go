// Package backend holds simple Backends for programs that embed package nbd: one in memory and one
// in a file.
package backend

import (
	"context"
	"fmt"
	"io"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"firn.io/firn/nbd"
)

// Backend is nbd.Backend: io.ReaderAt, io.WriterAt, Size and Sync.
type Backend = nbd.Backend

// Memory is a Backend in memory. Its data is lost when the process ends.
type Memory struct {
	mu    sync.RWMutex
	bytes []byte
}

// NewMemoryBackend returns a Backend that stores its data in p. The Backend owns p from then on.
func NewMemoryBackend(p []byte) *Memory { return &Memory{bytes: p} }

// ReadAt implements io.ReaderAt.
func (m *Memory) ReadAt(p []byte, off int64) (int, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if off < 0 || off > int64(len(m.bytes)) {
		return 0, io.EOF
	}
	n := copy(p, m.bytes[off:])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// WriteAt implements io.WriterAt. It does not grow the Backend.
func (m *Memory) WriteAt(p []byte, off int64) (int, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if off < 0 || off > int64(len(m.bytes))-int64(len(p)) {
		return 0, fmt.Errorf("write of %d bytes at %d beyond %d: %w", len(p), off, len(m.bytes), nbd.ENOSPC)
	}
	return copy(m.bytes[off:], p), nil
}

// Size implements Backend.
func (m *Memory) Size() (int64, error) { return int64(len(m.bytes)), nil }

// Sync implements Backend.
func (m *Memory) Sync() error { return nil }

// Trim implements nbd.Trimmer.
func (m *Memory) Trim(ctx context.Context, off, n int64, f nbd.Flags) error {
	return m.WriteZeroes(ctx, off, n, f)
}

// WriteZeroes implements nbd.Zeroer.
func (m *Memory) WriteZeroes(_ context.Context, off, n int64, _ nbd.Flags) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if off < 0 || n < 0 || off > int64(len(m.bytes))-n {
		return nbd.ENOSPC
	}
	clear(m.bytes[off : off+n])
	return nil
}

// File is a Backend that stores its data in a file or block device. Its size is fixed. Sync makes writes
// durable. Trims and zeroes punch holes if the file system supports that.
//
// A failed Sync is final. The system may have dropped the data that it could not write, and would
// report success for the next Sync. So from then on every Sync and every change fails with the
// first error, and only reads work. Check the contents before you serve the file again, and restart
// the process too if the device is faulty.
type File struct {
	f    *os.File
	size int64
	// sync is f.Sync. Tests replace it.
	sync func() error

	mu     sync.Mutex
	failed error // error of the first sync that failed
}

// NewFileBackend returns a Backend that stores its data in f. Its size is the current size of f. The
// caller must close f when no connection uses it any more.
func NewFileBackend(f *os.File) (*File, error) {
	size, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, fmt.Errorf("size of %s: %w", f.Name(), err)
	}
	return &File{f: f, size: size, sync: f.Sync}, nil
}

// ReadAt implements io.ReaderAt.
func (b *File) ReadAt(p []byte, off int64) (int, error) { return b.f.ReadAt(p, off) }

// WriteAt implements io.WriterAt.
func (b *File) WriteAt(p []byte, off int64) (int, error) {
	if off > b.size-int64(len(p)) {
		return 0, nbd.ENOSPC
	}
	if err := b.lost(); err != nil {
		return 0, err
	}
	return b.f.WriteAt(p, off)
}

// Size implements Backend.
func (b *File) Size() (int64, error) { return b.size, nil }

// lost returns the error of the failed sync, or nil.
func (b *File) lost() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.failed
}

// Sync implements Backend.
func (b *File) Sync() error {
	if err := b.lost(); err != nil {
		return err
	}
	err := b.sync()
	b.mu.Lock()
	defer b.mu.Unlock()
	if err != nil && b.failed == nil {
		b.failed = fmt.Errorf("a sync of %s failed: writes may be lost, and no more are accepted: %w", b.f.Name(), err)
	}
	// If another sync failed meanwhile, this one must fail too: nobody knows which writes were
	// lost.
	return b.failed
}

// Trim implements nbd.Trimmer. It does nothing if holes cannot be punched.
func (b *File) Trim(ctx context.Context, off, n int64, f nbd.Flags) error {
	if err := b.punch(off, n); err != nil && err != unix.EOPNOTSUPP {
		return err
	}
	return b.durable(f)
}

// WriteZeroes implements nbd.Zeroer.
func (b *File) WriteZeroes(ctx context.Context, off, n int64, f nbd.Flags) error {
	err := error(unix.EOPNOTSUPP)
	if f&nbd.NoHole == 0 {
		err = b.punch(off, n)
	}
	if err == unix.EOPNOTSUPP {
		if f&nbd.FastZero != 0 {
			return nbd.ENOTSUP
		}
		err = b.writeZeros(ctx, off, n)
	}
	if err != nil {
		return err
	}
	return b.durable(f)
}

func (b *File) punch(off, n int64) error {
	if err := b.lost(); err != nil {
		return err
	}
	return unix.Fallocate(int(b.f.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, n)
}

var zeros [64 << 10]byte

func (b *File) writeZeros(ctx context.Context, off, n int64) error {
	for n > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}
		k, err := b.WriteAt(zeros[:min(n, int64(len(zeros)))], off)
		if err != nil {
			return err
		}
		off, n = off+int64(k), n-int64(k)
	}
	return nil
}

func (b *File) durable(f nbd.Flags) error {
	if f&nbd.FUA != 0 {
		return b.Sync()
	}
	return nil
}
