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

// target is what an image is copied to. Its methods are called concurrently.
type target interface {
	Read(ctx context.Context, p []byte, off int64) error
	write(ctx context.Context, p []byte, off int64) error
	// sync returns once everything that was written is durable.
	sync(ctx context.Context) error
}

// copying copies an image to a volume, or to a file.
type copying struct {
	from Source
	to   target
	// size is the size of the volume, which may be larger than the image.
	size int64
	// resumed means that the volume may already hold a part of the image. Then the whole volume is
	// compared with the image, holes included, and only blocks that differ are written.
	resumed bool
	// progress is called with the bytes read so far, and the total bytes to read.
	progress func(done, all int64)

	mu      sync.Mutex
	written int64
}

type piece struct {
	data []byte
	off  int64
}

// next returns the next range to copy, in whole blocks.
func (c *copying) next(ctx context.Context, off int64) (from, to int64, err error) {
	if c.resumed {
		return off, c.size, nil
	}
	from, to, err = c.from.Next(ctx, off)
	if err != nil || from >= to {
		return c.size, c.size, err
	}
	from, to = max(off, from/block.Size*block.Size), (to+block.Size-1)/block.Size*block.Size
	return min(from, c.size), min(to, c.size), nil
}

// data returns how many bytes of the image may be non-zero.
func (c *copying) data(ctx context.Context) (all int64, err error) {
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
func (c *copying) run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	free, full := make(chan []byte, writers), make(chan piece)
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
func (c *copying) read(ctx context.Context, free <-chan []byte, full chan<- piece) error {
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
			full <- piece{p, off}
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
func (c *copying) write(ctx context.Context, p piece, there []byte) error {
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
			if err := c.put(ctx, piece{p.data[from:to], p.off + int64(from)}); err != nil {
				return err
			}
		}
		from = to + block.Size
	}
	return nil
}

func (c *copying) put(ctx context.Context, p piece) error {
	c.mu.Lock()
	c.written += int64(len(p.data))
	c.mu.Unlock()
	return c.to.write(ctx, p.data, p.off)
}
