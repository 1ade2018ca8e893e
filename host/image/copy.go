package image

import (
	"bytes"
	"context"
	"sync"

	"firn.io/firn/internal/block"
)

const (
	// pieceBytes is the maximum size of one read or write.
	pieceBytes = 1 << 20
	// writers is how many pieces are written at the same time.
	writers = 16
)

var zeros [pieceBytes]byte

func isZero(p []byte) bool { return bytes.Equal(p, zeros[:len(p)]) }

// copyTarget is what an image is copied to. Its methods are called concurrently.
type copyTarget interface {
	Read(ctx context.Context, p []byte, off int64) error
	// held is like Source.Next.
	held(ctx context.Context, off int64) (from, to int64, err error)
	write(ctx context.Context, p []byte, off int64) error
	// sync returns once everything that was written is durable.
	sync(ctx context.Context) error
}

// imageCopy copies an image to a volume, or to a file.
type imageCopy struct {
	from Source
	to   copyTarget
	// size is the size of the volume, which may be larger than the image.
	size int64
	// resumed means that the volume may already hold a part of the image. Then the two are compared
	// wherever one of them has data, and only blocks that differ are written.
	resumed bool
	// unproven is set until it is certain that all data of a resumed volume is from this image.
	unproven *resumeProof
	// progress is called with the bytes read so far, and the total bytes to read.
	progress func(done, all int64)

	// inImage and inTarget are the next data of each side, in the current pass over the disk.
	inImage, inTarget dataExtent

	mu      sync.Mutex
	written int64
}

type copyPiece struct {
	data []byte
	off  int64
}

// dataExtent is a range of a disk that may hold non-zero data.
type dataExtent struct{ from, to int64 }

// advance makes e the first extent at or after off of a disk of that size, in whole blocks. If there is none, e is
// empty, at the end of the disk. It calls next, which is like Source.Next, only if off has passed e.
func (e *dataExtent) advance(ctx context.Context, next func(context.Context, int64) (int64, int64, error),
	off, size int64) error {
	if off >= e.to {
		from, to, err := next(ctx, off)
		if err != nil {
			return err
		}
		if from >= to {
			from, to = size, size
		} else {
			from, to = from/block.Size*block.Size, (to+block.Size-1)/block.Size*block.Size
		}
		*e = dataExtent{min(from, size), min(to, size)}
	}
	e.from = max(e.from, off)
	return nil
}

// next returns the next range to copy. Offsets must ascend.
func (c *imageCopy) next(ctx context.Context, off int64) (from, to int64, err error) {
	if err = c.inImage.advance(ctx, c.from.Next, off, c.size); err != nil || !c.resumed {
		return c.inImage.from, c.inImage.to, err
	}
	if err = c.inTarget.advance(ctx, c.to.held, off, c.size); c.inTarget.from < c.inImage.from {
		return c.inTarget.from, c.inTarget.to, err
	}
	return c.inImage.from, c.inImage.to, err
}

// data returns how many bytes there are to copy.
func (c *imageCopy) data(ctx context.Context) (all int64, err error) {
	defer func() { c.inImage, c.inTarget = dataExtent{}, dataExtent{} }()
	for off := int64(0); off < c.size; {
		from, to, err := c.next(ctx, off)
		if err != nil {
			return 0, err
		}
		all, off = all+to-from, to
	}
	return all, nil
}

// run copies the image, and returns when all data are durable.
func (c *imageCopy) run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	free, full := make(chan []byte, writers), make(chan copyPiece)
	var busy sync.WaitGroup
	for range writers {
		free <- make([]byte, pieceBytes)
		busy.Go(func() {
			var there []byte
			if c.resumed {
				there = make([]byte, pieceBytes)
			}
			for p := range full {
				if err := c.write(ctx, p, there[:min(len(there), len(p.data))]); err != nil {
					cancel(err) // the first error counts
				}
				free <- p.data[:pieceBytes]
			}
		})
	}
	err := c.read(ctx, free, full)
	close(full)
	busy.Wait()
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	if err != nil {
		return err
	}
	return c.to.sync(ctx)
}

// read reads the image and passes the pieces on to the writers.
func (c *imageCopy) read(ctx context.Context, free chan []byte, full chan<- copyPiece) error {
	all, err := c.data(ctx)
	if err != nil {
		return err
	}
	var done int64
	for off := int64(0); off < c.size; {
		from, to, err := c.next(ctx, off)
		if err != nil {
			return err
		}
		for off = from; off < to; {
			var p []byte
			select {
			case p = <-free:
			case <-ctx.Done():
				return ctx.Err()
			}
			p = p[:min(pieceBytes, to-off)]
			there := max(0, min(int64(len(p)), c.from.Size()-off))
			clear(p[there:])
			if there > 0 {
				if err := c.from.Load(ctx, p[:there], off); err != nil {
					return err
				}
			}
			if c.unproven == nil {
				full <- copyPiece{p, off}
			} else if err := c.prove(ctx, copyPiece{p, off}); err != nil {
				return err
			} else {
				free <- p[:pieceBytes]
			}
			off += int64(len(p))
			done += int64(len(p))
			c.progress(done, all)
		}
	}
	return nil
}

// write writes a piece to the volume, skipping zero blocks. If the volume may already hold data, the
// parameter "there" is a scratch buffer for reading that data and comparing it with the piece. Otherwise the
// buffer is empty.
func (c *imageCopy) write(ctx context.Context, p copyPiece, there []byte) error {
	if len(there) > 0 {
		if err := c.to.Read(ctx, there, p.off); err != nil {
			return err
		}
		if bytes.Equal(p.data, there) {
			return nil
		}
		if !isZero(there) {
			return c.put(ctx, p)
		}
	}
	for from := 0; from < len(p.data); {
		to := from
		for to < len(p.data) && !isZero(p.data[to:min(to+block.Size, len(p.data))]) {
			to = min(to+block.Size, len(p.data))
		}
		if to > from {
			if err := c.put(ctx, copyPiece{p.data[from:to], p.off + int64(from)}); err != nil {
				return err
			}
		}
		from = to + block.Size
	}
	return nil
}

func (c *imageCopy) put(ctx context.Context, p copyPiece) error {
	c.mu.Lock()
	c.written += int64(len(p.data))
	c.mu.Unlock()
	return c.to.write(ctx, p.data, p.off)
}
