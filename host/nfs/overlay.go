package nfs

import (
	"errors"
	"os"
	"sync"

	"firn.io/firn/internal/block"
)

const (
	// overlayBlock is the unit of an overlay, and the sector of XFS.
	overlayBlock = 4096
	// maxOverlayBytes bounds what the replay of one log may write. The largest log of XFS has 2 GiB.
	maxOverlayBytes = 4 << 30
)

// writableOverlay is an nbd.Backend that makes a snapshot appear writable. XFS must replay its log
// before a snapshot shows all acknowledged writes. What the replay writes goes to an unlinked temporary
// file, and never reaches the cluster.
type writableOverlay struct {
	bytes int64
	// below is the function that reads from the underlying snapshot.
	below func(p []byte, off int64) error

	mu   sync.Mutex
	file *os.File
	// written maps the offset of each block that was written to its offset in file.
	written map[int64]int64
}

func newOverlay(bytes int64, below func(p []byte, off int64) error) (*writableOverlay, error) {
	f, err := os.CreateTemp("", "firn-fs-")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(f.Name()); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &writableOverlay{bytes: bytes, below: below, file: f, written: map[int64]int64{}}, nil
}

func (o *writableOverlay) Size() (int64, error) { return o.bytes, nil }
func (o *writableOverlay) Sync() error          { return nil }

// eachBlock calls do for each block of p, with the lock held.
func (o *writableOverlay) eachBlock(p []byte, off int64, do func(p []byte, off int64) error) (int, error) {
	if off%overlayBlock != 0 || len(p)%overlayBlock != 0 {
		return 0, block.Errorf(block.Invalid, "%d bytes at %d are not whole blocks", len(p), off)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for done := 0; done < len(p); done += overlayBlock {
		if err := do(p[done:][:overlayBlock], off+int64(done)); err != nil {
			return done, err
		}
	}
	return len(p), nil
}

func (o *writableOverlay) ReadAt(p []byte, off int64) (int, error) {
	if err := o.below(p, off); err != nil {
		return 0, err
	}
	return o.eachBlock(p, off, func(p []byte, off int64) (err error) {
		if at, ok := o.written[off]; ok {
			_, err = o.file.ReadAt(p, at)
		}
		return err
	})
}

func (o *writableOverlay) WriteAt(p []byte, off int64) (int, error) {
	return o.eachBlock(p, off, func(p []byte, off int64) error {
		at, ok := o.written[off]
		if !ok {
			at = int64(len(o.written)) * overlayBlock
		}
		if at >= maxOverlayBytes {
			return block.NoSpace
		}
		if _, err := o.file.WriteAt(p, at); err != nil {
			return err
		}
		o.written[off] = at
		return nil
	})
}
