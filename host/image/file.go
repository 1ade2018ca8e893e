package image

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// rawFile is a raw image that is being written.
type rawFile struct{ *fileSource }

// Read implements target.
func (f rawFile) Read(_ context.Context, p []byte, off int64) error {
	_, err := f.ReadAt(p, off)
	return err
}

func (f rawFile) held(ctx context.Context, off int64) (int64, int64, error) { return f.Next(ctx, off) }

func (f rawFile) write(_ context.Context, p []byte, off int64) error {
	_, err := f.WriteAt(p, off)
	if err == nil && len(p) == pieceBytes {
		// Let the disk work while the rest arrives. This only starts the write, and sync reports its errors.
		_ = unix.SyncFileRange(int(f.Fd()), off, pieceBytes, unix.SYNC_FILE_RANGE_WRITE)
	}
	return err
}

func (f rawFile) sync(context.Context) error { return f.Sync() }

// otherNames are the extensions that promise something else than a raw disk, besides those of formats.
var otherNames = strings.Fields(`qcow qed vpc avhd avhdx hds dmg simg ova ovf vma tar tgz tbz2 txz tzst cpio zip 7z rar
	gz gzip z xz lzma lz lzo lz4 zst zstd bz2 br gpg age`)

// CheckFileName returns an error if the name of a raw image that is to be written says another format.
func CheckFileName(path string) error {
	named := strings.TrimPrefix(strings.ToLower(filepath.Ext(path)), ".")
	plain := textfmt.Quote(strings.TrimSuffix(path, filepath.Ext(path)) + ".raw")
	switch {
	case named == raw:
	case slices.Contains(formats, named):
		return block.Errorf(block.Invalid,
			"%s is named like a %s image, but --to writes only raw ones: use --to %s, and then `qemu-img convert -f raw -O %s %s %s`",
			path, named, plain, strings.NewReplacer("vhdx", "vhdx", "vhd", "vpc").Replace(named), plain,
			textfmt.Quote(path))
	case slices.Contains(otherNames, named):
		return block.Errorf(block.Invalid,
			"%s is named like a .%s file, but --to writes only raw images: use a name that ends with .raw, or --to - and a pipe, as in `--to - | gzip >FILE.gz`",
			path, named)
	}
	return nil
}

// ToFile writes a source to a raw image. The file is named PATH.part until all of it is durable.
// With resume, ToFile continues that file. An existing image is never overwritten. written is how
// much was written.
func ToFile(ctx context.Context, r Remote, from Source, path string, resume bool) (written int64, err error) {
	taken := func() error {
		return block.Errorf(block.Exists, "there is a file %s already, which stays as it is: choose another name", path)
	}
	if _, err := os.Lstat(path); err == nil {
		return 0, taken()
	}
	part, flags := path+PartEnd, os.O_RDWR|os.O_CREATE|os.O_EXCL
	if resume {
		flags = os.O_RDWR | unix.O_NOFOLLOW
	}
	out, err := os.OpenFile(part, flags, 0o600)
	switch {
	case errors.Is(err, os.ErrExist):
		return 0, block.Errorf(block.Exists,
			"there is a file %s, which an interrupted restore may have left: add --resume to go on with it, or remove it", part)
	case resume && errors.Is(err, os.ErrNotExist):
		return 0, block.Errorf(block.NotFound, "there is no file %s to go on with: leave --resume out", part)
	case err != nil:
		return 0, block.Wrap(block.Invalid, err, "image")
	}
	lock, err := lockPart(out)
	if err != nil {
		return 0, errors.Join(err, out.Close())
	}
	defer unix.Close(lock)
	c := imageCopy{from: from, to: rawFile{&fileSource{out, from.Size()}}, size: from.Size(), resumed: resume,
		progress: r.Meter(path)}
	_ = out.Chmod(0o600) // for a file that somebody has copied here; not all file systems have modes
	if err = out.Truncate(c.size); err == nil {
		err = c.run(ctx)
	} else if !resume {
		return 0, errors.Join(block.Wrap(block.NoSpace, err,
			"this file system cannot hold a file of %s: use another one, or --to - and a pipe",
			units.FormatSize(c.size)), out.Close(), os.Remove(part))
	}
	err = errors.Join(err, out.Close())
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
		err = syncDir(filepath.Dir(path))
	}
	if err == nil {
		return c.written, nil
	}
	kind, err := fileProblem(ctx, err)
	return 0, block.Errorf(kind, "%v. What was written is in %s: repeat the command with %s to go on, or remove it",
		err, part, resumeFlags(kind))
}

// lockPart keeps other restores from an unfinished image, where its file system has locks. The lock lasts until the
// returned descriptor is closed too, so that it covers the rename.
func lockPart(f *os.File) (fd int, err error) {
	held := errors.Is(unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK)
	if _, err := os.Lstat(f.Name()); held || errors.Is(err, os.ErrNotExist) { // or finished just before the lock
		return 0, block.Errorf(block.Busy, "another restore is writing %s: wait for it, or choose another name",
			f.Name())
	}
	return unix.FcntlInt(f.Fd(), unix.F_DUPFD_CLOEXEC, 0)
}

// fileProblem returns the kind and the text of an error that has ended the writing of an image.
func fileProblem(ctx context.Context, err error) (block.Kind, error) {
	switch {
	case ctx.Err() != nil:
		return block.Canceled, errors.New("interrupted")
	case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
		return block.NoSpace, err
	}
	return block.KindOf(err), err
}

// resumeFlags returns the flags with which to go on after an error of that kind. Only backups are found corrupt.
func resumeFlags(kind block.Kind) string {
	if kind == block.Corrupt {
		return "--resume --salvage"
	}
	return "--resume"
}

func syncDir(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
