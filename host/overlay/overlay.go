// Package overlay makes a snapshot or a backup appear writable. A file system that was in use must replay its journal
// before it shows all acknowledged writes. What the replay writes goes to an unlinked temporary file.
package overlay

import (
	"errors"
	"os"
	"sync"

	"firn.io/firn/internal/block"
)

// maxBytes bounds what may be written. The largest log of XFS has 2 GiB.
const maxBytes = 4 << 30

// Disk is an nbd.Backend whose writes never reach the disk below it.
type Disk struct {
	bytes int64
	below func(p []byte, off int64) error

	mu   sync.Mutex
	file *os.File
	// written maps the offset of each block that was written to its offset in file.
	written map[int64]int64
}

// New returns an overlay on a disk of that size, from which below reads.
func New(bytes int64, below func(p []byte, off int64) error) (*Disk, error) {
	f, err := os.CreateTemp("", "firn-overlay-")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(f.Name()); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &Disk{bytes: bytes, below: below, file: f, written: map[int64]int64{}}, nil
}

// Size returns the size in bytes.
func (o *Disk) Size() (int64, error) { return o.bytes, nil }

// Sync does nothing, since no write is meant to last.
func (o *Disk) Sync() error { return nil }

// Close drops what was written.
func (o *Disk) Close() error { return o.file.Close() }

// eachBlock calls do for the part of p in each block, with the offsets of and in that block. It holds the lock.
func (o *Disk) eachBlock(p []byte, off int64, do func(p []byte, begin, in int64) error) (done int, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for done < len(p) {
		in := off % block.Size
		n := min(len(p)-done, block.Size-int(in))
		if err := do(p[done:][:n], off-in, in); err != nil {
			return done, err
		}
		done, off = done+n, off+int64(n)
	}
	return done, nil
}

// ReadAt fills p, which must lie within the disk.
func (o *Disk) ReadAt(p []byte, off int64) (int, error) {
	if err := o.below(p, off); err != nil {
		return 0, err
	}
	return o.eachBlock(p, off, func(p []byte, begin, in int64) (err error) {
		if at, ok := o.written[begin]; ok {
			_, err = o.file.ReadAt(p, at+in)
		}
		return err
	})
}

// WriteAt implements io.WriterAt.
func (o *Disk) WriteAt(p []byte, off int64) (int, error) {
	if off < 0 || off > o.bytes-int64(len(p)) {
		return 0, block.Errorf(block.Invalid, "%d bytes at %d are not within the disk", len(p), off)
	}
	return o.eachBlock(p, off, func(p []byte, begin, in int64) error {
		at, ok := o.written[begin]
		if !ok {
			at = int64(len(o.written)) * block.Size
		}
		if at >= maxBytes {
			return block.Errorf(block.NoSpace, "an overlay takes at most %d GiB of changes", maxBytes>>30)
		}
		if !ok && len(p) < block.Size {
			whole := make([]byte, min(block.Size, o.bytes-begin))
			if err := o.below(whole, begin); err != nil {
				return err
			}
			copy(whole[in:], p)
			p, in = whole, 0
		}
		if _, err := o.file.WriteAt(p, at+in); err != nil {
			return err
		}
		o.written[begin] = at
		return nil
	})
}
