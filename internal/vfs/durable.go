package vfs

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// DurableWriter is a File that can make a write durable by itself, which may be cheaper than a Sync.
type DurableWriter interface {
	// WriteDurable does what the function WriteDurable describes.
	WriteDurable(bufs [][]byte, off int64) error
}

// WriteDurable writes like WriteAtv, and makes these bytes durable. It promises nothing about earlier
// writes (L9). After an error of kind NoSpace it may be repeated; any other error is final (L8).
func WriteDurable(f File, bufs [][]byte, off int64) error {
	if d, ok := f.(DurableWriter); ok {
		return d.WriteDurable(bufs, off)
	}
	return writeAndSync(f, bufs, off)
}

func writeAndSync(f File, bufs [][]byte, off int64) error {
	if _, err := f.WriteAtv(bufs, off); err != nil {
		return err
	}
	return f.Sync()
}

// durableWay is how a file of the OS makes a write durable.
type durableWay uint8

const (
	bySync durableWay = iota // pwritev, then fdatasync
	byFlag                   // pwritev2 with RWF_DSYNC
	byAIO                    // io_submit with RWF_DSYNC; on a block device, pwritev2 would add a flush
)

// wayOf chooses the way for direct writes to fd, or to the files in it if it is a folder.
func wayOf(fd int) (way durableWay, fua bool) {
	var st unix.Stat_t
	var fs unix.Statfs_t
	if unix.Fstat(fd, &st) != nil || unix.Fstatfs(fd, &fs) != nil {
		return bySync, false
	}
	dev, raw := st.Dev, st.Mode&unix.S_IFMT == unix.S_IFBLK
	if raw {
		dev = st.Rdev
	}
	dir := fmt.Sprintf("/sys/dev/block/%d:%d", unix.Major(dev), unix.Minor(dev))
	switch has := attribute(dir, "queue/fua"); {
	case has == "" || ignoresFUA(dir):
	case raw: // without FUA the kernel adds a flush; unlike fdatasync, that waits for no dirty page
		return byAIO, has == "1"
	case has == "1" && (fs.Type == unix.EXT4_SUPER_MAGIC || fs.Type == unix.XFS_SUPER_MAGIC):
		return byFlag, true
	}
	return bySync, false
}

// attribute reads a file in the sysfs folder of a device or, for a partition, of its disk. It returns ""
// if there is none.
func attribute(dir, name string) string {
	for _, in := range []string{"/", "/../"} {
		if text, err := os.ReadFile(dir + in + name); err == nil {
			return strings.TrimSpace(string(text))
		}
	}
	return ""
}

// ignoresFUA reports whether a device, or one that it is built on, is known to keep writes with FUA in a
// volatile cache.
func ignoresFUA(dir string) bool {
	for _, in := range []string{"/slaves/", "/../slaves/"} {
		below, _ := os.ReadDir(dir + in) // most devices have none
		if slices.ContainsFunc(below, func(e os.DirEntry) bool { return ignoresFUA(dir + in + e.Name()) }) {
			return true
		}
	}
	return attribute(dir, "device/model") == "QEMU NVMe Ctrl"
}

// UsesFUA reports whether durable direct writes to a device, or to the files of a folder, are sent with
// Force Unit Access, and so need no flush of the device's cache.
func UsesFUA(name string) bool {
	fd, err := unix.Open(name, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	_, fua := wayOf(fd)
	return fua
}

func (f *osFile) WriteDurable(bufs [][]byte, off int64) error {
	fd, total := int(f.Fd()), totalBytes(bufs)
	f.chooseWay.Do(func() {
		if f.mayFUA {
			f.way, _ = wayOf(fd)
		}
	})
	if f.way == bySync || total == 0 || len(bufs) > maxVector {
		return writeAndSync(f, bufs, off)
	}
	n, err := 0, errNotSubmitted
	if f.way == byAIO {
		n, err = f.aio.writeDurable(fd, bufs, off)
	}
	for err == errNotSubmitted || err == unix.EINTR {
		n, err = unix.Pwritev2(fd, bufs, off, unix.RWF_DSYNC)
	}
	f.n.wrote(n)
	switch {
	case err == nil && n == total:
		f.n.syncs.Add(1)
		return nil
	case err == nil, err == unix.ENOSYS, err == unix.EOPNOTSUPP, err == unix.EPERM: // cut short, or never begun
		return writeAndSync(f, bufs, off)
	case err == unix.ENOSPC, err == unix.EDQUOT:
		// A write without room may be repeated, and a sync may not. A plain write tells which it was.
		if _, again := f.WriteAtv(bufs, off); again != nil {
			return again
		}
	}
	return syncError(err, f.Name())
}

func totalBytes(bufs [][]byte) (n int) {
	for _, b := range bufs {
		n += len(b)
	}
	return n
}

// WriteDurable leaves nothing to sync, so unlike other changes it does not keep the file open.
func (h *pooledFile) WriteDurable(bufs [][]byte, off int64) error {
	return h.use(func(f File) error { return WriteDurable(f, bufs, off) })
}

// WriteDurable counts as a write and a sync, and either can fail. Other sectors stay as volatile as they were.
func (f *simFile) WriteDurable(bufs [][]byte, off int64) error {
	n, err := f.WriteAtv(bufs, off)
	if err != nil {
		return err
	}
	return f.sync(func(keep bool) { f.n.file.syncRange(off, off+int64(n), keep) })
}
