package vfs

import (
	"os"

	"golang.org/x/sys/unix"
)

// nocow is FS_NOCOW_FL of linux/fs.h.
const nocow = 0x00800000

// OverwritesInPlace implements FS. Of the common file systems, it checks only for btrfs, which keeps a whole
// extent allocated after a part of it was overwritten.
func (s *OS) OverwritesInPlace(dir string, ask bool) (bool, error) {
	d, err := s.openFile(dir, unix.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return false, fail(err, "open folder", dir)
	}
	defer d.Close()
	var st unix.Statfs_t
	if err := unix.Fstatfs(int(d.Fd()), &st); err != nil {
		return false, fail(err, "ask the file system of", dir)
	}
	if st.Type != unix.BTRFS_SUPER_MAGIC {
		return true, nil
	}
	flags, err := unix.IoctlGetUint32(int(d.Fd()), unix.FS_IOC_GETFLAGS)
	if err != nil {
		return false, fail(err, "ask the attributes of", dir)
	}
	if !ask || flags&nocow != 0 {
		return flags&nocow != 0, nil
	}
	if err := unix.IoctlSetPointerInt(int(d.Fd()), unix.FS_IOC_SETFLAGS, int(flags|nocow)); err != nil {
		return false, fail(err, "switch copy-on-write off in", dir)
	}
	return true, nil
}

// takesAligned reports whether a file opened for direct I/O accepts I/O aligned to Align. The
// device's sectors may be larger.
func takesAligned(f *os.File) (bool, error) {
	var st unix.Statx_t
	err := unix.Statx(int(f.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_DIOALIGN, &st)
	if err == nil && st.Mask&unix.STATX_DIOALIGN != 0 {
		return st.Dio_offset_align != 0 && st.Dio_offset_align <= Align && st.Dio_mem_align <= Align, nil
	}
	// Linux before 6.1 and some file systems do not report the alignment. Use the block size, which
	// is never smaller than a sector.
	var fs unix.Statfs_t
	if err := unix.Fstatfs(int(f.Fd()), &fs); err != nil {
		return false, err
	}
	return fs.Bsize <= Align, nil
}
