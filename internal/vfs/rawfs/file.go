package rawfs

import (
	"errors"
	"io"
	"slices"
	"sync/atomic"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// streamBytes is the step in which files that use the page cache are read ahead and written back.
const streamBytes = 256 << 10

var (
	zeros       [blockBytes]byte
	errClosed   = block.Errorf(block.Internal, "it is closed")
	errReadOnly = block.Errorf(block.Denied, "it was opened for reading")
)

// file is an open file. One that was opened with vfs.Direct always writes past the page cache.
type file struct {
	*inode
	fs      *FS
	name    string
	flags   vfs.Flags
	counter *vfs.Counter

	closed     atomic.Bool
	bypass     atomic.Bool  // reads are direct
	readEnd    atomic.Int64 // where the last cached read ended
	prefetched atomic.Int64 // where the last prefetch ended
}

func (f *file) direct() bool { return f.flags&vfs.Direct != 0 }

func (f *file) Direct() bool { return f.fs.dev.File(f.direct()).Direct() }

func (f *file) Bypass(on bool) { f.bypass.Store(on && f.direct()) }

func (f *file) Size() (int64, error) { return f.layout.Load().size, nil }

func (f *file) ReadAt(p []byte, off int64) (done int, err error) {
	f.io.RLock()
	defer f.io.RUnlock()
	l, end := f.layout.Load(), off+int64(len(p))
	if err := f.check(off, end); err != nil {
		return 0, wrap(err, "read", f.name)
	}
	end = min(end, l.size)
	if !f.direct() && f.readEnd.Swap(end) == off && off > 0 {
		f.prefetch(l, end)
	}
	dev := f.fs.dev.File(f.bypass.Load() && end%blockBytes == 0)
	err = l.each(off, end, func(at, n int64) error {
		got, err := dev.ReadAt(p[done:][:n], at)
		done += got
		if err == io.EOF { // of the device, not of the file
			return block.Errorf(block.Internal, "the device has shrunk, or is gone")
		}
		return err
	})
	f.counter.AddRead(done)
	if err == nil && done < len(p) {
		return done, io.EOF
	}
	return done, wrap(err, "read", f.name)
}

// prefetch stays between one and two steps ahead of a reader that has come to off.
func (f *file) prefetch(l *layout, off int64) {
	if end := (off/streamBytes + 2) * streamBytes; f.prefetched.Swap(end) != end {
		f.advise(l, vfs.Prefetch, off, min(end, l.size))
	}
}

func (f *file) advise(l *layout, a vfs.Advice, off, end int64) {
	_ = l.each(off, end, func(at, n int64) error { f.fs.dev.Advise(a, at, n); return nil })
}

func (f *file) DropCache() error {
	l := f.layout.Load()
	f.advise(l, vfs.Uncache, 0, l.capacity())
	return nil
}

// Lend implements vfs.Lender. A loan keeps both descriptors of the device open, since Return is not told which
// one was read. Like an open file, it keeps the space of a removed file from being reused.
func (f *file) Lend(off int64, n int) (fd int, at int64, ok bool) {
	f.io.RLock()
	defer f.io.RUnlock()
	l, bypass := f.layout.Load(), f.bypass.Load()
	dev, lends := f.fs.dev.File(bypass).(vfs.Lender)
	at, left := l.locate(off)
	if end := off + int64(n); !lends || f.check(off, end) != nil || end > l.size || int64(n) > left {
		return 0, 0, false
	}
	if fd, at, ok = dev.Lend(at, n); !ok {
		return 0, 0, false
	}
	if _, _, ok = f.fs.dev.File(!bypass).(vfs.Lender).Lend(at, n); !ok {
		dev.Return(0)
		return 0, 0, false
	}
	f.addHandles(1)
	return fd, at, true
}

// Return implements vfs.Lender.
func (f *file) Return(read int) {
	f.counter.AddRead(read)
	f.fs.dev.File(true).(vfs.Lender).Return(0)
	f.fs.dev.File(false).(vfs.Lender).Return(0)
	f.addHandles(-1)
}

func (f *file) addHandles(n int) {
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	f.handles += n
	f.fs.releaseUnused(f.inode)
}

func (f *file) check(off, end int64) error {
	switch {
	case f.closed.Load():
		return errClosed
	case off < 0 || end < off:
		return block.OutOfRange
	}
	return nil
}

// change calls do to change [off, end). do has the file to itself if it resizes it, or goes beyond its end.
func (f *file) change(doing string, off, end int64, resizes bool, do func(l *layout) error) error {
	f.io.RLock()
	if resizes || end > f.layout.Load().size {
		f.io.RUnlock()
		f.io.Lock()
		defer f.io.Unlock()
	} else {
		defer f.io.RUnlock()
	}
	err := f.check(off, end)
	if f.flags&vfs.ReadOnly != 0 {
		err = errReadOnly
	}
	if err == nil {
		err = f.fs.activate()
	}
	if err == nil {
		err = f.fs.reserve(f.inode, end)
	}
	if err == nil {
		err = do(f.layout.Load())
	}
	return wrap(err, doing, f.name)
}

// setSize must follow the writes that fill the file up to size. Otherwise a commit could store a length
// that shows the data of removed files.
func (f *file) setSize(l *layout, size int64) {
	kept, rest := l.cut(size)
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	f.fs.released = append(f.fs.released, rest...)
	f.fs.setLayout(f.inode, &layout{size, kept})
}

func roundUp(off int64) int64 { return (off + blockBytes - 1) &^ (blockBytes - 1) }

// zeroTo writes zeros from the end of the file to at least end.
func (f *file) zeroTo(l *layout, end int64) error {
	if end <= l.size {
		return nil
	}
	whole := roundUp(l.size)
	if at, _ := l.locate(l.size); whole > l.size {
		if _, err := f.fs.dev.File(false).WriteAt(zeros[:whole-l.size], at); err != nil {
			return err
		}
	}
	return l.each(whole, roundUp(end), f.fs.dev.Zero)
}

func (f *file) resize(l *layout, size int64) error {
	err := f.zeroTo(l, size)
	if err == nil && size != l.size {
		f.setSize(l, size)
	}
	return err
}

func (f *file) Allocate(off, n int64) error {
	return f.change("allocate", off, off+n, false, func(l *layout) error { return f.resize(l, max(l.size, off+n)) })
}

func (f *file) Truncate(size int64) error {
	return f.change("truncate", 0, size, true, func(l *layout) error { return f.resize(l, size) })
}

func (f *file) WriteAt(p []byte, off int64) (int, error) { return f.WriteAtv([][]byte{p}, off) }

func (f *file) WriteAtv(bufs [][]byte, off int64) (int, error) {
	n := lengthOf(bufs)
	if n == 0 {
		return 0, nil
	}
	if err := f.change("write", off, off+n, false, func(l *layout) error { return f.write(l, bufs, off) }); err != nil {
		return 0, err
	}
	return int(n), nil
}

func (f *file) write(l *layout, bufs [][]byte, off int64) error {
	if err := f.zeroTo(l, off); err != nil {
		return err
	}
	end := off + lengthOf(bufs)
	if end > l.size && end%blockBytes != 0 {
		// The kernel would read a block from the device to write only a part of it.
		bufs = append(slices.Clip(bufs), zeros[:roundUp(end)-end])
	}
	err := l.each(off, off+lengthOf(bufs), func(at, n int64) (err error) {
		var piece [][]byte
		piece, bufs = split(bufs, n)
		_, err = f.fs.dev.File(f.direct()).WriteAtv(piece, at)
		return err
	})
	if err != nil {
		return err
	}
	f.counter.AddWrite(int(end - off))
	if !f.direct() { // a sync of any file waits for all dirty pages of the device, so keep them few
		f.advise(l, vfs.WriteBack, off/streamBytes*streamBytes, end/streamBytes*streamBytes)
	}
	if end > l.size {
		f.setSize(l, end)
	}
	return nil
}

// settled reports whether writes to the file need nothing but a flush of the device's cache.
func (f *file) settled() bool { return f.direct() && f.changed.Load() <= f.fs.committed.Load() }

// WriteDurable implements vfs.DurableWriter.
func (f *file) WriteDurable(bufs [][]byte, off int64) error {
	n := lengthOf(bufs)
	if n == 0 {
		return nil
	}
	return f.change("write", off, off+n, false, func(l *layout) error {
		at, left := l.locate(off)
		if !f.settled() || off+n > l.size || n > left {
			if err := f.write(l, bufs, off); err != nil {
				return err
			}
			return f.Sync()
		}
		f.counter.AddWrite(int(n))
		f.counter.AddSync()
		err := vfs.WriteDurable(f.fs.dev.File(true), bufs, at)
		if errors.Is(err, vfs.ErrSync) {
			return f.fs.fail(err)
		}
		return err
	})
}

func (f *file) Sync() error {
	f.counter.AddSync()
	if f.settled() && f.fs.active.Load() {
		return f.fs.flush(true)
	}
	return f.fs.sync()
}

// Close waits for I/O in flight, which must not reach space that another file has taken.
func (f *file) Close() error {
	f.io.Lock()
	defer f.io.Unlock()
	if f.closed.Swap(true) {
		return wrap(errClosed, "close", f.name)
	}
	f.addHandles(-1)
	return nil
}

func lengthOf(bufs [][]byte) (n int64) {
	for _, b := range bufs {
		n += int64(len(b))
	}
	return n
}

// split returns the first n bytes of bufs and the rest, and leaves bufs as it is. n is above 0.
func split(bufs [][]byte, n int64) (first, rest [][]byte) {
	i := 0
	for ; n > int64(len(bufs[i])); i++ {
		n -= int64(len(bufs[i]))
	}
	if n == int64(len(bufs[i])) {
		return bufs[:i+1], bufs[i+1:]
	}
	return append(bufs[:i:i], bufs[i][:n]), append([][]byte{bufs[i][n:]}, bufs[i+1:]...)
}
