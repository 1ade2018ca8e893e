package csi

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
)

// A pod that may only read a raw block volume gets a read-only loop device on top of the volume's device.
// A read-only mount does not stop writes to a device. The device's own read-only flag would apply to all
// pods, and older kernels let writes through mmap pass it.
//
// The kernel stores a label with each loop device, so the driver needs no state of its own.

const (
	loopControl = "/dev/loop-control"
	// loopTries limits the attempts to get a free loop device, which another process may take first.
	loopTries = 100
)

// loopLabel returns the label for a volume at target. Without a target, it returns the prefix of all labels
// of the volume. A label has at most 63 bytes.
func loopLabel(volume, target string) string {
	hash := func(text string) []byte {
		sum := sha256.Sum256([]byte(text))
		return sum[:12]
	}
	label := fmt.Sprintf("firn-csi-%x-", hash(volume))
	if target != "" {
		label += fmt.Sprintf("%x", hash(filepath.Clean(target)))
	}
	return label
}

// loopMark returns a number that identifies a volume's loop devices. It is stored as their size limit, and is far
// larger than any volume, so it limits nothing. sysfs shows the size limit, whereas reading the label requires
// opening the device. Opening another volume's loop device would hang for as long as that volume hangs.
func loopMark(volume string) uint64 {
	sum := sha256.Sum256([]byte(volume))
	return 1<<62 | binary.BigEndian.Uint64(sum[:])>>2&^0xffff
}

// AddReader implements host.
func (m *localHost) AddReader(volume, device, target string) (string, error) {
	below, err := os.OpenFile(device, os.O_RDONLY|unix.O_DIRECT, 0) // the loop device has a page cache of its own
	if err != nil {
		return "", err
	}
	defer below.Close()
	blockBytes, err := unix.IoctlGetUint32(int(below.Fd()), unix.BLKSSZGET)
	if err != nil {
		return "", fmt.Errorf("block size of %s: %w", device, err)
	}
	config := unix.LoopConfig{Fd: uint32(below.Fd()), Size: blockBytes,
		Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_READ_ONLY | unix.LO_FLAGS_DIRECT_IO, Sizelimit: loopMark(volume)}}
	copy(config.Info.File_name[:], loopLabel(volume, target))
	control, err := os.Open(loopControl)
	if errors.Is(err, fs.ErrNotExist) && exec.Command("modprobe", "loop").Run() == nil {
		control, err = os.Open(loopControl)
	}
	if err != nil {
		return "", block.Wrap(block.Unsupported, err,
			"a read-only raw block volume needs loop devices: install the kernel module loop on the node")
	}
	defer control.Close()
	for range loopTries {
		var number int
		if number, err = unix.IoctlRetInt(int(control.Fd()), unix.LOOP_CTL_GET_FREE); err != nil {
			break
		}
		path := fmt.Sprint("/dev/loop", number)
		err = onLoop(path, func(fd int) error { return unix.IoctlLoopConfigure(fd, &config) })
		if err == nil {
			return path, nil
		}
		if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOTTY) {
			return "", block.Wrap(block.Unsupported, err, "a read-only raw block volume needs Linux 5.8 or newer")
		}
		if !errors.Is(err, unix.EBUSY) && !errors.Is(err, unix.ENXIO) {
			break
		}
	}
	return "", fmt.Errorf("make a read-only loop device for %s: %w", device, err)
}

// Readers implements host.
func (m *localHost) Readers(volume string) (all []string, err error) {
	err = eachLoop(volume, "", func(path string, _ int) error {
		all = append(all, path)
		return nil
	})
	return all, err
}

// GrowReaders implements host.
func (m *localHost) GrowReaders(volume string) error {
	return eachLoop(volume, "", func(_ string, fd int) error {
		return unix.IoctlSetInt(fd, unix.LOOP_SET_CAPACITY, 0)
	})
}

// RemoveReader implements host. If the loop device is still open, the kernel removes it at the last close.
func (m *localHost) RemoveReader(volume, target string) error {
	return eachLoop(volume, target, func(_ string, fd int) error {
		return unix.IoctlSetInt(fd, unix.LOOP_CLR_FD, 0)
	})
}

func onLoop(path string, fn func(fd int) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	return fn(int(f.Fd()))
}

// eachLoop calls fn for the volume's loop device at target, or for all of them if target is empty. Each device is
// held open during the call, so it cannot be reassigned to another volume meanwhile.
func eachLoop(volume, target string, fn func(path string, fd int) error) error {
	prefix, mark := loopLabel(volume, target), fmt.Sprintln(loopMark(volume))
	used, _ := filepath.Glob("/sys/block/loop*/loop/sizelimit") // the pattern is valid
	for _, file := range used {
		if limit, err := os.ReadFile(file); err != nil || string(limit) != mark {
			continue
		}
		dir := filepath.Dir(filepath.Dir(file))
		path := "/dev/" + filepath.Base(dir)
		err := onLoop(path, func(fd int) error {
			info, err := unix.IoctlLoopGetStatus64(fd)
			if err != nil || !bytes.HasPrefix(info.File_name[:], []byte(prefix)) {
				return nil // it has just been removed, or is somebody else's
			}
			return fn(path, fd)
		})
		if err != nil && !errors.Is(err, unix.ENXIO) && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("loop device %s: %w", path, err)
		}
	}
	return nil
}
