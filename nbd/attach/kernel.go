package attach

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// Kernel is the interface to the NBD driver.
type Kernel interface {
	// Connect creates a device from sockets and returns its index.
	Connect(Setup) (index int, err error)
	// Reconnect gives a device a socket in place of a dead one. taken is false if the kernel knows
	// of no dead socket of the device.
	Reconnect(index int, backend string, fd int) (taken bool, err error)
	// Lost tells the driver that the connection of a device without a RequestTime has ended. The driver
	// requeues the unanswered requests and sends them on the next connection.
	Lost(index int, backend string) error
	// Restored undoes Lost. It is called once the kernel has accepted the new socket fd, or with fd -1 if an older
	// connection turned out to be alive.
	Restored(index int, backend string, fd int) error
	// Watch is for a device without a RequestTime. It sets the age that a request must reach before the
	// kernel checks whether the request's connection is still alive. The age applies to requests that
	// begin later. The call may wait for all requests in flight, and new requests then wait too.
	Watch(index int, age time.Duration) error
	// RequestTime changes the request time of a device that has one. It affects requests that begin
	// later.
	RequestTime(index int, backend string, d time.Duration) error
	// Settle waits until the requests in flight have ended. Connections can be replaced meanwhile.
	Settle(index int) error
	// Resize changes the size of a connected device. It may wait for all requests in flight. During that
	// wait no connection can be replaced, and the device cannot be disconnected.
	Resize(index int, backend string, bytes int64) error
	// Disconnect disconnects a device. Its requests fail.
	Disconnect(index int) error
	// Connected reports whether a device is still connected to backend.
	Connected(index int, backend string) bool
	// Find returns the device that is connected to backend.
	Find(backend string) (index int, found bool)
	// Dead returns a channel that receives the index of a device when one of its connections has
	// died.
	Dead() <-chan int
	Close() error
}

// Setup describes a device to connect.
type Setup struct {
	// Index is the device's index. If it is negative, any free device is used.
	Index      int
	Bytes      int64
	BlockBytes int
	// Flags are the export's transmission flags.
	Flags uint64
	FDs   []int
	// Backend appears in /sys/block/nbdN/backend.
	Backend string
	// RequestTime is 0 or at least one second: see Config.
	RequestTime time.Duration
	// DeadTime is Config.DeadTime. 0 means forever.
	DeadTime time.Duration
}

// sysBlock is where the kernel lists its block devices.
const sysBlock = "/sys/block"

func deviceName(index int) string { return "nbd" + strconv.Itoa(index) }

func connected(index int, backend string) bool {
	return connectedTo(filepath.Join(sysBlock, deviceName(index)), backend)
}

// connectedTo reports whether a device is connected to backend. dir is the device's folder in sysBlock.
func connectedTo(dir, backend string) bool {
	has := func(file string) bool {
		_, err := os.Stat(filepath.Join(dir, file))
		return err == nil
	}
	text, err := os.ReadFile(filepath.Join(dir, "backend"))
	switch {
	case backend == "":
	case err == nil && strings.TrimSpace(string(text)) != backend:
		return false
	case err != nil && has("diskseq"):
		// Linux has had the backend file since 5.14, and diskseq since 5.15. So if diskseq exists, a
		// missing backend file means that the device has no backend. On older kernels we cannot tell.
		return false
	}
	return has("pid")
}

// find returns the device that is connected to backend. It reads a file of every device for each new one, so it
// avoids package os, which makes three times as many system calls.
func find(backend string) (int, bool) {
	devices, _ := os.ReadDir(sysBlock) // without sysfs, none is found
	text := make([]byte, len(backend)+2)
	for _, device := range devices {
		index, err := strconv.Atoi(strings.TrimPrefix(device.Name(), "nbd"))
		if err != nil {
			continue
		}
		fd, err := unix.Open(sysBlock+"/"+device.Name()+"/backend", unix.O_RDONLY|unix.O_CLOEXEC, 0)
		if err != nil {
			continue
		}
		n, err := unix.Read(fd, text)
		unix.Close(fd)
		if (err != nil || strings.TrimSpace(string(text[:n])) == backend) && connected(index, backend) {
			return index, true
		}
	}
	return -1, false
}

// loadModule loads the driver if necessary.
func loadModule() error {
	if _, err := os.Stat("/sys/module/nbd"); err == nil {
		return nil
	}
	out, err := exec.Command("modprobe", "nbd").CombinedOutput()
	if err == nil {
		return nil
	}
	if _, statErr := os.Stat("/sys/module/nbd"); statErr == nil {
		return nil
	}
	remedy := "run `sudo modprobe nbd`"
	if os.Geteuid() == 0 {
		remedy = "install the package with the rest of this kernel's modules, if there is one; in a container, load it on the host (Talos: machine.kernel.modules)"
	}
	return block.Errorf(block.Unsupported,
		"this kernel has no NBD driver loaded, and `modprobe nbd` failed (%s); %s, or use a kernel with CONFIG_BLK_DEV_NBD",
		cmp.Or(strings.TrimSpace(string(out)), err.Error()), remedy)
}

// claimTime limits how long PathInUse waits for an exclusive open of a device. If somebody else holds the device,
// the open fails at once. Otherwise the kernel may read the partition table, which can block.
const claimTime = 2 * time.Second

// InUse returns why a device should not be disconnected: it is mounted, used for swap, held by
// another driver, below a writable loop device, or open for writing, for example by a virtual
// machine. It returns "" if there is no reason. InUse does not wait for a device that does not
// answer: all reasons are found without reading it.
func InUse(index int) (why string, err error) { return PathInUse(devicePath(index)) }

// PathInUse is InUse for any block device, such as one that is stacked on an NBD device.
func PathInUse(path string) (why string, err error) {
	if at, err := filepath.EvalSymlinks(path); err == nil {
		path = at
	}
	opened := make(chan error, 1)
	go func() {
		f, err := os.OpenFile(path, os.O_RDONLY|os.O_EXCL, 0)
		if err == nil {
			err = f.Close()
		}
		opened <- err // the open returns eventually: the device answers or is disconnected
	}()
	timer := time.NewTimer(claimTime)
	defer timer.Stop()
	select {
	case err = <-opened:
	case <-timer.C:
	}
	switch {
	case errors.Is(err, errBusy):
		return mountOf(path), nil
	case errors.Is(err, os.ErrNotExist):
		return "", nil
	case err == nil:
		return cmp.Or(loopOn(path), writerOf(path)), nil
	}
	return "", err
}

// loopOn describes a loop device that can write to a device or one of its partitions. A read-only one is ignored,
// like any other reader.
func loopOn(path string) string {
	files, _ := filepath.Glob(filepath.Join(sysBlock, "loop*", "loop", "backing_file")) // the pattern is valid
	for _, file := range files {
		below, err := os.ReadFile(file)
		if err != nil || !isPartOf(strings.TrimSpace(string(below)), path) {
			continue
		}
		dir := filepath.Dir(filepath.Dir(file))
		if readOnly, err := os.ReadFile(filepath.Join(dir, "ro")); err == nil && string(readOnly) == "0\n" {
			return "in use by the loop device /dev/" + filepath.Base(dir)
		}
	}
	return ""
}

// sysDir returns the folder in sysfs of the block device at path, or "".
func sysDir(path string) string {
	var st unix.Stat_t
	if unix.Stat(path, &st) != nil || st.Mode&unix.S_IFMT != unix.S_IFBLK {
		return ""
	}
	number := uint64(st.Rdev)
	dir, _ := filepath.EvalSymlinks(fmt.Sprintf("/sys/dev/block/%d:%d", unix.Major(number), unix.Minor(number)))
	return dir
}

// writerOf describes a process that has a device, or one of its partitions, open for writing. Readers are
// ignored: they have nothing to lose, and udev reads the device after each change.
func writerOf(path string) string {
	links, _ := filepath.Glob("/proc/[0-9]*/fd/*") // the pattern is valid
	device := sysDir(path)
	for _, link := range links {
		at, err := os.Readlink(link)
		found := err == nil && isPartOf(at, path)
		// A container may have the device under another name. Files outside /dev are not examined, because they
		// may be on a mount that hangs.
		if !found && device != "" && strings.HasPrefix(at, "/dev/") {
			dir := sysDir(link)
			found = dir == device || filepath.Dir(dir) == device
		}
		if !found {
			continue
		}
		process := filepath.Dir(filepath.Dir(link))
		text, err := os.ReadFile(filepath.Join(process, "fdinfo", filepath.Base(link)))
		if err != nil || !forWriting(string(text)) {
			continue
		}
		name, _ := os.ReadFile(filepath.Join(process, "comm")) // the process number is enough if this fails
		return fmt.Sprintf("open for writing by %s (process %s)",
			strings.TrimSpace(string(name)), filepath.Base(process))
	}
	return ""
}

// forWriting reports whether a file was opened for writing, according to its fdinfo.
func forWriting(fdinfo string) bool {
	_, flags, _ := strings.Cut(fdinfo, "flags:")
	flags, _, _ = strings.Cut(flags, "\n")
	n, err := strconv.ParseUint(strings.TrimSpace(flags), 8, 64)
	return err == nil && n&syscall.O_ACCMODE != syscall.O_RDONLY
}

// isPartOf reports whether path is the device or one of its partitions.
func isPartOf(path, device string) bool {
	const digits = "0123456789"
	stem := device // sda has sda1, and nbd1 has nbd1p1
	if strings.TrimRight(device, digits) != device {
		stem += "p"
	}
	return path == device || strings.TrimRight(path, digits) == stem
}

// mountOf returns where a device or one of its partitions is mounted.
func mountOf(path string) string {
	text, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		return "in use"
	}
	for _, line := range strings.Split(string(text), "\n") {
		fields := strings.Fields(line)
		if len(fields) < 2 {
			continue
		}
		source := fields[0]
		if at, err := filepath.EvalSymlinks(source); err == nil {
			source = at
		}
		if isPartOf(source, path) {
			return "mounted at " + fields[1]
		}
	}
	return "in use (mounted elsewhere, swap, LVM or multipath)"
}

// Disconnect disconnects the device, whichever process attached it.
func Disconnect(index int) error {
	k, err := openKernel()
	if err != nil {
		return err
	}
	return errors.Join(k.Disconnect(index), k.Close())
}

// IsConnected reports whether a device is connected to backend, which is the Backend of a Status.
// The check is needed because the index may since have been given to another volume. An empty
// backend matches any.
func IsConnected(index int, backend string) bool { return connected(index, backend) }

// ParseDevice returns the index for "/dev/nbd3", "nbd3", or a link to such a device.
func ParseDevice(path string) (index int, ok bool) {
	if at, err := filepath.EvalSymlinks(path); err == nil {
		path = at
	}
	digits, ok := strings.CutPrefix(strings.TrimPrefix(path, "/dev/"), "nbd")
	if !ok {
		return 0, false
	}
	index, err := strconv.Atoi(digits)
	return index, err == nil && index >= 0
}
