package image

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

// rawFile is a raw image that is being written.
type rawFile struct{ *os.File }

// Read implements target.
func (f rawFile) Read(_ context.Context, p []byte, off int64) error {
	_, err := f.ReadAt(p, off)
	return err
}

func (f rawFile) write(_ context.Context, p []byte, off int64) error {
	_, err := f.WriteAt(p, off)
	return err
}

func (f rawFile) sync(context.Context) error { return f.Sync() }

// ToFile writes a source to a raw image. The file is named PATH.part until all of it is durable.
// With resume, ToFile continues that file. An existing image is never overwritten. written is how
// much was written.
func ToFile(ctx context.Context, r *console.Remote, from Source, path string, resume bool) (written int64, err error) {
	taken := func() error {
		return block.Errorf(block.Exists, "there is a file %s already, which stays as it is: choose another name", path)
	}
	if _, err := os.Lstat(path); err == nil {
		return 0, taken()
	}
	part, flags := path+PartEnd, os.O_RDWR|os.O_CREATE|os.O_EXCL
	if resume {
		flags = os.O_RDWR
	}
	file, err := os.OpenFile(part, flags, 0o600)
	switch {
	case errors.Is(err, os.ErrExist):
		return 0, block.Errorf(block.Exists,
			"there is a file %s, which an interrupted restore may have left: add --resume to go on with it, or remove it", part)
	case resume && errors.Is(err, os.ErrNotExist):
		return 0, block.Errorf(block.NotFound, "there is no file %s to go on with: leave --resume out", part)
	case err != nil:
		return 0, block.Wrap(block.Invalid, err, "image")
	}
	c := copying{from: from, to: rawFile{file}, size: from.Size(), resumed: resume, progress: Progress(r, path)}
	if err = file.Truncate(c.size); err == nil {
		err = c.run(ctx)
	}
	err = errors.Join(err, file.Close())
	r.Progress("")
	if err == nil {
		err = unix.Renameat2(unix.AT_FDCWD, part, unix.AT_FDCWD, path, unix.RENAME_NOREPLACE)
		if errors.Is(err, unix.EEXIST) {
			return 0, taken()
		}
		if errors.Is(err, unix.EINVAL) { // the file system does not support RENAME_NOREPLACE
			err = os.Rename(part, path)
		}
	}
	if err == nil {
		err = syncFolder(filepath.Dir(path))
	}
	if err == nil {
		return c.written, nil
	}
	kind := block.KindOf(err)
	switch {
	case ctx.Err() != nil:
		kind, err = block.Canceled, errors.New("interrupted")
	case errors.Is(err, unix.ENOSPC):
		kind = block.NoSpace
	}
	return 0, block.Errorf(kind, "%v. What was written is in %s: repeat the command with --resume to go on, or remove it",
		err, part)
}

func syncFolder(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
