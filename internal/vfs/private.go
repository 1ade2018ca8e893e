package vfs

import (
	"errors"
	"path"
	"strings"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// The modes of new files and folders. They hold the data of volumes, so only their owner has access.
const (
	fileMode = 0o600
	dirMode  = 0o700
)

// Conceal takes all access to a file or folder away from other users. Older builds let everybody read what
// they made. It does nothing if name is missing, or if fs has no users.
func Conceal(fs FS, name string) error {
	c, ok := fs.(interface{ conceal(name string) error })
	if !ok {
		return nil
	}
	if err := c.conceal(name); err != nil && !errors.Is(err, unix.ENOENT) {
		return fail(err, "keep other users from", name)
	}
	return nil
}

func (s *OS) conceal(name string) error {
	return s.in(name, func(dir int, rel string) error {
		var st unix.Stat_t
		if err := unix.Fstatat(dir, rel, &st, 0); err != nil || st.Mode&0o077 == 0 {
			return err
		}
		return unix.Fchmodat(dir, rel, st.Mode&0o700, 0)
	})
}

// sharedFS is the machine's file system, for a folder that several users write to.
type sharedFS struct {
	*OS
	below string // the folder, with a final slash
}

// NewShared returns the machine's file system for use below top. What is made there stays usable for
// those who were given its folder: what root makes belongs to the folder's owner, and a group that may write
// to the folder keeps its access. So a command under sudo does not lock a service out.
func NewShared(top string) FS { return sharedFS{NewOS(), path.Clean(top) + "/"} }

// Open implements FS.
func (s sharedFS) Open(name string, f Flags, c Class) (File, error) {
	if f&Create != 0 && s.make(name, func(dir int, base string) (int, error) {
		return unix.Openat(dir, base, unix.O_RDONLY|unix.O_CREAT|unix.O_EXCL|unix.O_CLOEXEC, fileMode)
	}) {
		f &^= Exclusive
	}
	return s.OS.Open(name, f, c)
}

// MkdirAll implements FS.
func (s sharedFS) MkdirAll(name string) error {
	name = path.Clean(name)
	if _, err := s.Stat(name); errors.Is(err, block.NotFound) && strings.HasPrefix(name, s.below) {
		if err := s.MkdirAll(path.Dir(name)); err != nil {
			return err
		}
		if s.make(name, func(dir int, base string) (int, error) {
			if err := unix.Mkdirat(dir, base, dirMode); err != nil {
				return -1, err
			}
			return openDir(dir, base)
		}) {
			return s.SyncDir(path.Dir(name))
		}
	}
	return s.OS.MkdirAll(name)
}

// conceal leaves a folder to those who would have it if it were new.
func (s sharedFS) conceal(name string) error {
	if s.make(name, openDir) {
		return nil
	}
	return s.OS.conceal(name)
}

func openDir(dir int, base string) (int, error) {
	return unix.Openat(dir, base, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
}

// make calls open in the folder of name if that folder is shared, and gives the result to the folder's
// users. It reports whether it did; if not, the caller goes the usual way, which reports any error. It works
// on descriptors and follows no link, since the folder's owner could otherwise get any file of root.
func (s sharedFS) make(name string, open func(dir int, base string) (int, error)) bool {
	if !strings.HasPrefix(name, s.below) {
		return false
	}
	dir, err := unix.Open(path.Dir(name), unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer unix.Close(dir)
	var folder, st unix.Stat_t
	if unix.Fstat(dir, &folder) != nil {
		return false
	}
	if path.Dir(name) != path.Clean(s.below) {
		folder.Mode |= unix.S_ISGID // down here, only make lets a group write, and it may have lost that bit
	}
	owner, group := inheritedOwner(&folder, unix.Geteuid(), unix.Getegid())
	if owner < 0 && group < 0 {
		return false
	}
	fd, err := open(dir, path.Base(name))
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	if unix.Fstat(fd, &st) != nil {
		return true
	}
	if st.Uid != 0 {
		owner = -1
	}
	// A file system without owners, or one that maps root to another user, refuses both calls.
	mode := st.Mode & (unix.S_ISGID | 0o700)
	if unix.Fchown(fd, owner, group) == nil && group >= 0 {
		mode |= mode & 0o700 >> 3
	}
	if unix.Fchmod(fd, mode) != nil { // systemd's RestrictSUIDSGID= refuses even to keep that bit
		_ = unix.Fchmod(fd, mode&^unix.S_ISGID)
	}
	return true
}

// inheritedOwner returns the user and the group, or -1, that get what a process makes in a folder. A
// group that is merely the process's own is no sign of sharing, and neither is a folder that everybody
// may write to.
func inheritedOwner(folder *unix.Stat_t, uid, gid int) (owner, group int) {
	owner, group = -1, -1
	if uid == 0 && folder.Uid != 0 {
		owner = int(folder.Uid)
	}
	if folder.Mode&0o022 == 0o020 && (folder.Mode&unix.S_ISGID != 0 || int(folder.Gid) != gid) {
		group = int(folder.Gid)
	}
	return owner, group
}
