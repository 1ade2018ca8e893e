package image

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// Source is the content of a disk image.
type Source interface {
	// Size returns the size of the disk in bytes.
	Size() int64
	// Next returns the first range at or after off that may hold non-zero data. If there is none, it returns
	// an empty range at the end of the disk.
	Next(ctx context.Context, off int64) (from, to int64, err error)
	// Load fills p from off. The caller reads ascending ranges, each of which Next has returned.
	Load(ctx context.Context, p []byte, off int64) error
	Close() error
}

// inspect reads the parts of a file that are needed to detect its format.
func inspect(in *os.File, path string) (formatEvidence, error) {
	st, err := in.Stat()
	s := formatEvidence{path: path, device: err == nil && !st.Mode().IsRegular()}
	var size int64
	if err == nil {
		size, err = in.Seek(0, io.SeekEnd)
	}
	part := func(off int64) []byte {
		p := make([]byte, min(headBytes, size))
		if err == nil {
			_, err = in.ReadAt(p, off)
		}
		return p
	}
	s.head, s.tail = part(0), part(max(0, size-headBytes))
	if err != nil {
		return s, block.Wrap(block.Invalid, err, "image")
	}
	return s, nil
}

// fileSource is a raw image, or a block device.
type fileSource struct {
	*os.File
	bytes int64
}

// OpenRaw returns the raw image in f, and takes ownership of f.
func OpenRaw(f *os.File) (Source, error) {
	n, err := f.Seek(0, io.SeekEnd) // works for devices, too
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "size of %s", f.Name())
	}
	return &fileSource{f, n}, nil
}

// Size implements Source.
func (f *fileSource) Size() int64 { return f.bytes }

// Next implements Source.
func (f *fileSource) Next(_ context.Context, off int64) (from, to int64, err error) {
	from, err = f.Seek(off, unix.SEEK_DATA)
	if errors.Is(err, unix.ENXIO) { // only a hole is left
		return f.bytes, f.bytes, nil
	}
	if err == nil {
		to, err = f.Seek(from, unix.SEEK_HOLE)
	}
	if err != nil { // devices do not report holes
		return off, f.bytes, nil
	}
	return min(from, f.bytes), min(to, f.bytes), nil
}

// Load implements Source.
func (f *fileSource) Load(_ context.Context, p []byte, off int64) error {
	if _, err := f.ReadAt(p, off); errors.Is(err, io.EOF) {
		return block.Errorf(block.Invalid, "%s became shorter while it was read", f.Name())
	} else if err != nil {
		return err
	}
	return nil
}

// streamSource is a raw image of known length on standard input.
type streamSource struct {
	io.Reader
	bytes, at int64
	// anything is true if the user declared the input to be raw, so the format checks are skipped.
	anything bool
}

// check reads the start of the stream, and returns an error if it shows that the input is not a raw disk.
func (s *streamSource) check(ctx context.Context) error {
	if s.anything {
		return nil
	}
	head := make([]byte, min(headBytes, s.bytes))
	return within(ctx, func() error {
		n, err := io.ReadFull(s.Reader, head)
		if err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) {
			return err
		}
		s.Reader = io.MultiReader(bytes.NewReader(head[:n]), s.Reader)
		return checkPiped(head[:n])
	})
}

// Size implements Source.
func (s *streamSource) Size() int64 { return s.bytes }

func (s *streamSource) Close() error { return nil }

// Next implements Source.
func (s *streamSource) Next(_ context.Context, off int64) (from, to int64, err error) {
	return off, s.bytes, nil
}

// Load implements Source.
func (s *streamSource) Load(ctx context.Context, p []byte, _ int64) error {
	return within(ctx, func() error { return s.fill(p) })
}

// within runs fn, and returns early if ctx ends. A read of standard input cannot be canceled, so its
// goroutine stays until the process ends, and keeps the buffer.
func within(ctx context.Context, fn func() error) error {
	done := make(chan error, 1)
	go func() { done <- fn() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// fill reads the next len(p) bytes. It returns an error if the stream is shorter than expected: when a
// program in a pipe fails, its output just ends, and the volume would otherwise seem complete.
func (s *streamSource) fill(p []byte) error {
	n, err := io.ReadFull(s.Reader, p)
	s.at += int64(n)
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return block.Errorf(block.Invalid,
			"standard input ended after %d of %d bytes: it is not complete, or --size is not its exact length",
			s.at, s.bytes)
	case err != nil:
		return err
	case s.at < s.bytes:
		return nil
	}
	if n, _ := io.ReadFull(s.Reader, make([]byte, 1)); n > 0 {
		return block.Errorf(block.Invalid, "standard input has more than %d bytes: give its exact length as --size",
			s.bytes)
	}
	if !s.anything && len(p) >= headBytes && bytes.HasPrefix(p[len(p)-headBytes:], []byte(vhdMark)) {
		return block.Errorf(block.Invalid,
			"standard input ends as a VHD image does: write it to a file, and import that; --format raw takes it as it is")
	}
	return nil
}
