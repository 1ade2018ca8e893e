// Package image copies disk images to new volumes, files and pipes. It reads raw images itself, and other formats
// through QEMU. Restores of backups and new file systems use it, too.
package image

import (
	"context"
	"errors"
	"io"
	"os"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// Input names a disk image.
type Input struct {
	// Path is a file or a block device, or - for Stdin.
	Path string
	// Format is one of Formats. If it is empty, name and content must agree on it.
	Format string
	// Stdin has a raw image of exactly Size bytes. It is nil if standard input is a terminal.
	Stdin io.Reader
	Size  int64
}

// Formats returns the formats that can be read.
func Formats() []string { return slices.Clone(formats) }

// Open opens an image, and checks that it is whole and refers to no other file.
func Open(ctx context.Context, r progress.Reporter, f Input) (Source, error) {
	path := f.Path
	if path == "-" {
		switch {
		case f.Format != "" && f.Format != raw:
			return nil, block.Errorf(block.Invalid,
				"only raw images can be read from standard input: write this one to a file")
		case f.Stdin == nil:
			return nil, block.Errorf(block.Invalid,
				"standard input is a terminal: pipe an image to this command, or name a file")
		case f.Size == 0:
			return nil, block.Errorf(block.Invalid,
				"give the exact length of standard input as --size, so that an image that breaks off is noticed")
		}
		in := &streamSource{Reader: f.Stdin, bytes: f.Size, anything: f.Format == raw}
		return in, r.Waiting(ctx, "waiting for standard input", in.check)
	}
	if f.Size != 0 {
		return nil, block.Errorf(block.Invalid,
			"--size is for standard input; the volume gets the size of the image, and `firn volume resize` makes it larger")
	}
	in, err := os.Open(path)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "image")
	}
	if st, err := in.Stat(); err == nil && !st.Mode().IsRegular() && st.Mode()&os.ModeDevice == 0 {
		return nil, errors.Join(block.Errorf(block.Invalid,
			"%s is neither a file nor a block device; `-` reads standard input", path), in.Close())
	}
	look, err := inspect(in, path)
	if err != nil {
		return nil, errors.Join(err, in.Close())
	}
	format, err := look.format(f.Format)
	if err == nil && format == raw {
		return OpenRaw(in)
	}
	if err := errors.Join(err, in.Close()); err != nil {
		return nil, err
	}
	var s *qemuSource
	err = r.Waiting(ctx, "opening "+path, func(ctx context.Context) (err error) {
		s, err = openQEMU(ctx, look, format)
		return err
	})
	if err != nil {
		return nil, err
	}
	return s, nil
}
