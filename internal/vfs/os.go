package vfs

import (
	"errors"
	"io"
	iofs "io/fs"
	"os"
	"path"
	"sort"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// OS is the machine's file system.
type OS struct {
	// NoFUA makes every durable write end with a flush. It must be set before a file is opened.
	NoFUA bool

	counters [NumClasses]atomicCounts
	held     heldDirs
	pools    filePools
}

// NewOS returns the machine's file system with counters at zero.
func NewOS() *OS { return &OS{} }

// kindOf returns the kind of an operating system error.
func kindOf(err error) block.Kind {
	switch {
	case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT),
		tooManyOpen(err): // not Internal, because the disk itself is fine
		return block.NoSpace
	case errors.Is(err, iofs.ErrNotExist):
		return block.NotFound
	case errors.Is(err, iofs.ErrExist):
		return block.Exists
	case errors.Is(err, iofs.ErrPermission):
		return block.Denied
	case errors.Is(err, unix.EWOULDBLOCK), errors.Is(err, unix.EBUSY):
		return block.Busy
	}
	return block.Internal
}

// fail wraps a system error with a kind, the action and the name. It first strips the operation and the path
// from an error of package os, so that they do not appear twice.
func fail(err error, doing, name string) error {
	var pe *iofs.PathError
	if errors.As(err, &pe) {
		err = pe.Err
	}
	return block.Wrap(kindOf(err), err, "%s %s", doing, name)
}

// Open implements FS.
func (s *OS) Open(name string, f Flags, c Class) (File, error) {
	mode := os.O_RDWR
	if f&ReadOnly != 0 {
		mode = os.O_RDONLY
	}
	if f&Create != 0 {
		mode |= os.O_CREATE
	}
	if f&Exclusive != 0 {
		mode |= os.O_EXCL
	}
	if f&Truncate != 0 {
		mode |= os.O_TRUNC
	}
	if f&Direct != 0 {
		file, err := s.openFile(name, mode|unix.O_DIRECT, fileMode)
		if err == nil {
			return s.direct(file, c)
		}
		if !errors.Is(err, unix.EINVAL) {
			return nil, fail(err, "open", name)
		}
		// The failed call may have created the file.
		mode &^= os.O_EXCL
	}
	file, err := s.openFile(name, mode, fileMode)
	if err != nil {
		return nil, fail(err, "open", name)
	}
	return &osFile{File: file, n: &s.counters[c]}, nil
}

// direct wraps a file that was opened for direct I/O. If the device's sectors are too large, the file
// uses normal I/O instead.
func (s *OS) direct(file *os.File, c Class) (File, error) {
	direct, err := takesAligned(file)
	if err == nil && !direct {
		var flags int
		if flags, err = unix.FcntlInt(file.Fd(), unix.F_GETFL, 0); err == nil {
			_, err = unix.FcntlInt(file.Fd(), unix.F_SETFL, flags&^unix.O_DIRECT)
		}
	}
	if err != nil {
		file.Close()
		return nil, fail(err, "open", file.Name())
	}
	return &osFile{File: file, direct: direct, mayFUA: direct && !s.NoFUA, n: &s.counters[c]}, nil
}

// tooManyOpen reports whether the system refused to open a file because too many are open.
func tooManyOpen(err error) bool { return errors.Is(err, unix.EMFILE) || errors.Is(err, unix.ENFILE) }

// openFile is like os.OpenFile, but resolves names in held folders. If too many files are open, it makes the
// pools close idle files, and retries.
func (s *OS) openFile(name string, mode int, perm uint32) (file *os.File, err error) {
	open := func(dir int, rel string) error {
		fd, err := unix.Openat(dir, rel, mode|unix.O_CLOEXEC, perm)
		if err == nil {
			file = os.NewFile(uintptr(fd), name)
		}
		return err
	}
	for err = s.in(name, open); tooManyOpen(err) && s.pools.giveBack(); {
		err = s.in(name, open)
	}
	return file, err
}

// Remove implements FS.
func (s *OS) Remove(name string) error {
	err := s.in(name, func(dir int, rel string) error {
		err := unix.Unlinkat(dir, rel, 0)
		if err == nil || err == unix.EINTR {
			return err
		}
		if rmdir := unix.Unlinkat(dir, rel, unix.AT_REMOVEDIR); rmdir != unix.ENOTDIR {
			err = rmdir
		}
		return err
	})
	if err != nil {
		return fail(err, "remove", name)
	}
	return nil
}

// RemoveAll implements FS.
func (s *OS) RemoveAll(name string) error {
	err := s.Remove(name)
	switch {
	case err == nil || block.KindOf(err) == block.NotFound:
		return nil
	case !errors.Is(err, unix.ENOTEMPTY) && !errors.Is(err, unix.EEXIST):
		return err
	}
	names, err := s.List(name)
	if err != nil {
		return err
	}
	for _, child := range names {
		if err := s.RemoveAll(path.Join(name, child)); err != nil {
			return err
		}
	}
	return s.Remove(name)
}

// Rename implements FS.
func (s *OS) Rename(from, to string) error {
	err := s.in(from, func(fromDir int, fromRel string) error {
		return s.in(to, func(toDir int, toRel string) error { return unix.Renameat(fromDir, fromRel, toDir, toRel) })
	})
	if err != nil {
		return block.Wrap(kindOf(err), err, "rename %s to %s", from, to)
	}
	return nil
}

// List implements FS.
func (s *OS) List(dir string) ([]string, error) {
	d, err := s.openFile(dir, unix.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, fail(err, "list", dir)
	}
	names, err := d.Readdirnames(-1)
	d.Close()
	if err != nil {
		return nil, fail(err, "list", dir)
	}
	sort.Strings(names)
	return names, nil
}

// MkdirAll implements FS.
func (s *OS) MkdirAll(dir string) error {
	if info, err := s.Stat(dir); err == nil && info.IsDir {
		return nil
	}
	parent := path.Dir(path.Clean(dir))
	if parent != dir {
		if err := s.MkdirAll(parent); err != nil {
			return err
		}
	}
	err := s.in(dir, func(d int, rel string) error { return unix.Mkdirat(d, rel, dirMode) })
	if err != nil && !errors.Is(err, iofs.ErrExist) {
		return fail(err, "make folder", dir)
	}
	return s.SyncDir(parent)
}

// SyncDir implements FS.
func (s *OS) SyncDir(dir string) error {
	d, err := s.openFile(dir, unix.O_RDONLY, 0)
	if err != nil {
		return fail(err, "open folder", dir)
	}
	s.counters[ClassOther].syncs.Add(1)
	err = d.Sync()
	d.Close()
	if err != nil && !errors.Is(err, unix.EINVAL) { // EINVAL means that the file system has nothing to sync
		return syncError(err, dir)
	}
	return nil
}

// Stat implements FS.
func (s *OS) Stat(name string) (Info, error) {
	var st unix.Stat_t
	if err := s.in(name, func(dir int, rel string) error { return unix.Fstatat(dir, rel, &st, 0) }); err != nil {
		return Info{}, fail(err, "stat", name)
	}
	info := Info{Name: path.Base(name), IsDir: st.Mode&unix.S_IFMT == unix.S_IFDIR, Device: uint64(st.Dev)}
	if !info.IsDir {
		info.Size, info.Modified = st.Size, time.Unix(st.Mtim.Unix())
	}
	return info, nil
}

// Lock implements FS with flock. The lock ends with the process, and also excludes other holders in
// the same process.
func (s *OS) Lock(name string) (io.Closer, error) {
	f, err := s.openFile(name, os.O_RDWR|os.O_CREATE, fileMode)
	if err != nil {
		return nil, fail(err, "open lock", name)
	}
	for {
		err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err != unix.EINTR {
			break
		}
	}
	if err != nil {
		f.Close()
		return nil, fail(err, "lock", name)
	}
	return f, nil
}

// Space implements FS.
func (s *OS) Space(dir string) (Space, error) {
	var st unix.Statfs_t
	d, err := s.openFile(dir, unix.O_PATH, 0)
	if err == nil {
		err = unix.Fstatfs(int(d.Fd()), &st)
		d.Close()
	}
	if err != nil {
		return Space{}, fail(err, "ask the size of the file system of", dir)
	}
	return Space{TotalBytes: int64(st.Blocks) * st.Bsize, FreeBytes: int64(st.Bavail) * st.Bsize}, nil
}

// Counts implements FS.
func (s *OS) Counts(c Class) Counts { return s.counters[c].counts() }

type osFile struct {
	*os.File
	direct bool
	n      *atomicCounts
	loans  loans

	mayFUA    bool
	chooseWay sync.Once
	way       durableWay
	aio       aioContext
}

func (f *osFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.File.ReadAt(p, off)
	f.n.read(n)
	if err != nil && err != io.EOF {
		err = fail(err, "read", f.Name())
	}
	return n, err
}

func (f *osFile) WriteAt(p []byte, off int64) (int, error) {
	n, err := f.File.WriteAt(p, off)
	f.n.wrote(n)
	if err != nil {
		err = fail(err, "write", f.Name())
	}
	return n, err
}

// maxVector is the kernel's IOV_MAX.
const maxVector = 1024

func (f *osFile) WriteAtv(bufs [][]byte, off int64) (int, error) {
	done := 0
	fd := int(f.Fd())
	for len(bufs) > 0 {
		n, err := pwritev(fd, bufs[:min(len(bufs), maxVector)], off+int64(done))
		if err == unix.EINTR {
			continue
		}
		f.n.wrote(n)
		if err == nil && n == 0 {
			err = io.ErrShortWrite
		}
		if err != nil {
			return done, fail(err, "write", f.Name())
		}
		done += n
		for len(bufs) > 0 && n >= len(bufs[0]) {
			n -= len(bufs[0])
			bufs = bufs[1:]
		}
		if n > 0 {
			// After a short write inside a buffer, write the rest of that buffer separately, so
			// that the caller's list stays unchanged.
			m, err := f.WriteAt(bufs[0][n:], off+int64(done))
			done += m
			if err != nil {
				return done, err
			}
			bufs = bufs[1:]
		}
	}
	return done, nil
}

func appendVector(iovs []unix.Iovec, bufs [][]byte) []unix.Iovec {
	for _, b := range bufs {
		if len(b) == 0 {
			continue
		}
		v := unix.Iovec{Base: &b[0]}
		v.SetLen(len(b))
		iovs = append(iovs, v)
	}
	return iovs
}

func pwritev(fd int, bufs [][]byte, off int64) (int, error) {
	var fixed [64]unix.Iovec
	iovs := fixed[:0]
	if len(bufs) > len(fixed) {
		iovs = make([]unix.Iovec, 0, len(bufs))
	}
	if iovs = appendVector(iovs, bufs); len(iovs) == 0 {
		return 0, nil
	}
	n, _, errno := unix.Syscall6(unix.SYS_PWRITEV, uintptr(fd), uintptr(unsafe.Pointer(&iovs[0])), uintptr(len(iovs)),
		uintptr(off), uintptr(uint64(off)>>32), 0)
	if errno != 0 {
		return 0, errno
	}
	return int(n), nil
}

func (f *osFile) Sync() error {
	f.n.syncs.Add(1)
	for {
		err := unix.Fdatasync(int(f.Fd()))
		if err == unix.EINTR {
			continue
		}
		if err != nil {
			return syncError(err, f.Name())
		}
		return nil
	}
}

func (f *osFile) Allocate(off, n int64) error {
	for {
		err := unix.Fallocate(int(f.Fd()), 0, off, n)
		switch {
		case err == unix.EINTR:
			continue
		case err == unix.EOPNOTSUPP:
			size, err := f.Size()
			if err == nil && size < off+n {
				err = f.Truncate(off + n)
			}
			return err
		case err != nil:
			return fail(err, "allocate", f.Name())
		}
		return nil
	}
}

func (f *osFile) Truncate(size int64) error {
	if err := f.File.Truncate(size); err != nil {
		return fail(err, "truncate", f.Name())
	}
	return nil
}

func (f *osFile) Size() (int64, error) {
	i, err := f.Stat()
	if err != nil {
		return 0, fail(err, "stat", f.Name())
	}
	return i.Size(), nil
}

func (f *osFile) Direct() bool { return f.direct }

func (f *osFile) Bypass(on bool) {
	if !f.direct {
		return
	}
	fd := f.Fd()
	flags, err := unix.FcntlInt(fd, unix.F_GETFL, 0)
	if err != nil {
		return // the flags stay as they were
	}
	flags &^= unix.O_DIRECT
	if on {
		flags |= unix.O_DIRECT
	}
	_, _ = unix.FcntlInt(fd, unix.F_SETFL, flags) // after an error the flags stay as they were
}

func (f *osFile) DropCache() error {
	if f.direct {
		return nil
	}
	if err := unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
		return fail(err, "drop the cache of", f.Name())
	}
	return nil
}
