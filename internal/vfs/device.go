package vfs

import (
	"errors"
	"io"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// Device is a block device. Its methods may be called concurrently.
type Device interface {
	// File returns the device's bytes, past the page cache or through it. A Sync of either file makes all
	// changes of the device durable, and each of the two reports a lost write by itself.
	File(direct bool) File
	// Size returns the current length in bytes, which may grow.
	Size() (int64, error)
	// Zero makes a range read as zeros, by Write Zeroes if the device has it. Durable after Sync.
	Zero(off, n int64) error
	// Advise gives a hint about a range.
	Advise(a Advice, off, n int64)
	io.Closer
}

// Advice is a hint that a Device may ignore.
type Advice uint8

const (
	// Discard gives up the content, which may read as anything afterwards.
	Discard Advice = iota
	// Uncache drops clean pages from the page cache.
	Uncache
	// Prefetch starts to read into the page cache. A Device never reads ahead by itself.
	Prefetch
	// WriteBack starts to write dirty pages.
	WriteBack
)

// OSDevice is a block device of the machine.
type OSDevice struct {
	direct, cached *osFile
}

// OpenDevice opens a block device. With ReadOnly, others may use it meanwhile. Otherwise it is claimed until
// Close, and the error has kind Busy if a file system, a driver or a process has claimed any part of it.
func OpenDevice(name string, f Flags) (*OSDevice, error) {
	info, err := os.Stat(name)
	if err != nil {
		return nil, fail(err, "open", name)
	}
	if info.Mode().Type() != os.ModeDevice {
		return nil, block.Errorf(block.Invalid, "%s is not a block device: `lsblk` lists them", name)
	}
	mode, claim := os.O_RDWR, os.O_EXCL
	if f&ReadOnly != 0 {
		mode, claim = os.O_RDONLY, 0
	}
	direct, err := os.OpenFile(name, mode|claim|unix.O_DIRECT, 0)
	if err != nil {
		return nil, fail(err, "open", name)
	}
	cached, err := os.OpenFile(name, mode, 0)
	if err != nil {
		direct.Close()
		return nil, fail(err, "open", name)
	}
	counts := new(atomicCounts)
	d := &OSDevice{&osFile{File: direct, direct: true, mayFUA: true, n: counts},
		&osFile{File: cached, n: counts}}
	if err := d.check(name, f); err != nil {
		d.Close()
		return nil, err
	}
	return d, nil
}

func (d *OSDevice) check(name string, f Flags) error {
	direct, cached := int(d.direct.Fd()), int(d.cached.Fd())
	var a, b unix.Stat_t
	sector, noSector := unix.IoctlGetUint32(direct, unix.BLKSSZGET)
	readOnly, noMode := unix.IoctlGetUint32(direct, unix.BLKROGET)
	// Readahead would run into a neighbouring file, and could cache bytes that a direct write is replacing.
	switch err := errors.Join(noSector, noMode, unix.Fstat(direct, &a), unix.Fstat(cached, &b),
		unix.Fadvise(cached, 0, 0, unix.FADV_RANDOM)); {
	case err != nil:
		return fail(err, "examine", name)
	case a.Rdev != b.Rdev:
		return block.Errorf(block.Busy, "%s changed while it was opened: try again", name)
	case sector > Align:
		return block.Errorf(block.Unsupported,
			"%s has sectors of %d bytes, and at most %d work: make a file system on it, and give its folder", name,
			sector, Align)
	case readOnly != 0 && f&ReadOnly == 0:
		return block.Errorf(block.Denied, "%s is read-only: see `blockdev --setrw`", name)
	}
	return nil
}

// DisableFUA is like OS.NoFUA. It must come before the first durable write.
func (d *OSDevice) DisableFUA() { d.direct.mayFUA = false }

// File implements Device.
func (d *OSDevice) File(direct bool) File {
	if direct {
		return d.direct
	}
	return d.cached
}

// Size implements Device.
func (d *OSDevice) Size() (int64, error) {
	n, err := d.direct.Seek(0, io.SeekEnd)
	if err != nil {
		return 0, fail(err, "ask the size of", d.direct.Name())
	}
	return n, nil
}

// control calls do with the descriptor, which stays open meanwhile.
func (f *osFile) control(do func(fd int) error) error {
	c, err := f.SyscallConn()
	if err != nil {
		return err
	}
	closed := c.Control(func(fd uintptr) {
		for err = unix.EINTR; err == unix.EINTR; {
			err = do(int(fd))
		}
	})
	return errors.Join(closed, err)
}

func (d *OSDevice) ioctl(request uintptr, off, n int64) error {
	return d.direct.control(func(fd int) error {
		span := [2]int64{off, n}
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request,
			uintptr(unsafe.Pointer(&span))); errno != 0 {
			return errno
		}
		return nil
	})
}

// Zero implements Device. For a device without Write Zeroes, the kernel writes the zeros.
func (d *OSDevice) Zero(off, n int64) error {
	if err := d.ioctl(unix.BLKZEROOUT, off, n); err != nil {
		return fail(err, "write zeroes to", d.direct.Name())
	}
	return nil
}

// Advise implements Device.
func (d *OSDevice) Advise(a Advice, off, n int64) {
	_ = d.cached.control(func(fd int) error {
		switch a {
		case Discard:
			return d.ioctl(unix.BLKDISCARD, off, n)
		case Uncache:
			return unix.Fadvise(fd, off, n, unix.FADV_DONTNEED)
		case Prefetch:
			return unix.Fadvise(fd, off, n, unix.FADV_WILLNEED)
		}
		return unix.SyncFileRange(fd, off, n, unix.SYNC_FILE_RANGE_WRITE) // leaves errors to the next Sync
	})
}

// RereadPartitions asks the kernel to read the partition table again, if the device can have one.
func (d *OSDevice) RereadPartitions() { _ = d.ioctl(unix.BLKRRPART, 0, 0) }

func (d *OSDevice) Close() error { return errors.Join(d.cached.Close(), d.direct.Close()) }
