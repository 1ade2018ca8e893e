package attach

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
	"firn.io/firn/nbd/attach"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
)

const (
	// headerBytes is the room for the LUKS header of a volume that is formatted here: one chunk, which
	// holds 15 keys. cryptsetup fills it with random bytes, so its default of 16 MiB would take four times
	// the space.
	headerBytes = 4 << 20
	// BlankBytes is how much of a new encrypted device reads as zeros. Blocks that were never written
	// decrypt to noise, in which programs that look for a file system might find one.
	BlankBytes = 1 << 20
	// MinEncryptedBytes is the size of the smallest volume that can be encrypted.
	MinEncryptedBytes = 2 * headerBytes

	markBytes = 4096
	luksMagic = "LUKS\xba\xbe"
)

// formatMark returns the marker that is stored in the first block after the LUKS header while a volume is being
// formatted. Formatting takes several steps, and without the marker, the remains of an interrupted format would
// look like user data. The last step overwrites the marker.
func formatMark() []byte {
	return bytes.Repeat([]byte("firn attach has not finished formatting this volume for LUKS2.\n\x00"), markBytes/64)
}

// isFresh reports whether a volume still needs formatting: all of it reads as zeros, apart from the remains
// of an interrupted format. It returns an error if the volume has other data and no LUKS header.
func isFresh(ctx context.Context, c *client.Conn, volume string) (bool, error) {
	size := int64(c.Export().Bytes)
	head, mark := make([]byte, markBytes), make([]byte, markBytes)
	for at, p := range map[int64][]byte{0: head, headerBytes: mark} {
		if at+markBytes <= size {
			if err := c.Do(ctx, &client.Call{Command: wire.CmdRead, Off: uint64(at), Data: p}); err != nil {
				return false, err
			}
		}
	}
	isLUKS, from := IsLUKS(head), int64(0)
	if bytes.Equal(mark, formatMark()) {
		from = headerBytes + BlankBytes
	} else if isLUKS {
		return false, nil
	}
	blank, err := isZero(ctx, c, from, size)
	if err == nil && !blank && !isLUKS {
		err = block.Errorf(block.Exists,
			"volume %s holds data and has no LUKS header, so it is not formatted: attach it without --encrypt, and copy its data to a new volume with --encrypt",
			volume)
	}
	return blank, err
}

// isZero reports whether a range reads as zeros. It skips the ranges that the server reports as holes.
func isZero(ctx context.Context, c *client.Conn, off, end int64) (bool, error) {
	buf := make([]byte, 1<<20)
	for off < end {
		from, to, err := c.NextData(ctx, off, end)
		if err != nil {
			return false, err
		}
		for off = from; off < to; {
			p := buf[:min(int64(len(buf)), to-off)]
			if err := c.Do(ctx, &client.Call{Command: wire.CmdRead, Off: uint64(off), Data: p}); err != nil {
				return false, err
			}
			if slices.ContainsFunc(p, func(b byte) bool { return b != 0 }) {
				return false, nil
			}
			off += int64(len(p))
		}
	}
	return true, nil
}

// beginFormat checks that a fresh volume can be formatted with key, and writes the mark.
func beginFormat(ctx context.Context, c *client.Conn, volume string, key []byte) error {
	switch e := c.Export(); {
	case e.Flags&wire.ReadOnly != 0:
		return block.Errorf(block.ReadOnly, "%s is empty and read-only, so it cannot be formatted for encryption",
			volume)
	case e.Bytes < MinEncryptedBytes:
		return block.Errorf(block.Invalid, "volume %s is too small for encryption: grow it to %s or more", volume,
			units.FormatSize(MinEncryptedBytes))
	case len(key) < minKeyBytes:
		return block.Errorf(block.Invalid,
			"the key has %d bytes, and a new volume needs a random one of at least %d: `openssl rand -hex 32` makes one",
			len(key), minKeyBytes)
	}
	if err := c.Do(ctx, &client.Call{Command: wire.CmdWrite, Off: headerBytes, Data: formatMark()}); err != nil {
		return err
	}
	return c.Do(ctx, &client.Call{Command: wire.CmdFlush})
}

// luksFormat writes a LUKS2 header. The key is long and random, so it is not stretched: Argon2 would add
// seconds and up to a GiB of memory to every attachment, and no strength.
func luksFormat(ctx context.Context, device string, key []byte) error {
	return cryptsetup(ctx, key, "luksFormat", "--batch-mode", "--type", "luks2", "--cipher", "aes-xts-plain64",
		"--key-size", "512", "--offset", strconv.Itoa(headerBytes/512), "--pbkdf", "pbkdf2", "--hash", "sha256",
		"--pbkdf-force-iterations", "1000", "--key-file", "-", device)
}

// cryptMapping is the name of the dm-crypt device on top of an NBD device.
type cryptMapping string

// mappingOf returns the mapping's name, which includes the NBD device's number. The volume's name alone
// would not be unique: the mapping of a device that was cut off stays until it is unmounted.
func mappingOf(s attach.Status) cryptMapping {
	return cryptMapping(fmt.Sprintf("firn-nbd%d-%.64s", s.Index, s.Export))
}

func (m cryptMapping) path() string { return "/dev/mapper/" + string(m) }

// covers reports whether the mapping exists on the NBD device with that index.
func (m cryptMapping) covers(index int) bool {
	names, _ := filepath.Glob(fmt.Sprintf("/sys/block/nbd%d/holders/*/dm/name", index)) // the pattern is valid
	return slices.ContainsFunc(names, func(file string) bool {
		name, err := os.ReadFile(file)
		return err == nil && strings.TrimSpace(string(name)) == string(m)
	})
}

// open creates the mapping. The volume key stays in dm-crypt's table and not in a keyring, so that grow
// needs no key.
func (m cryptMapping) open(ctx context.Context, device string, key []byte) error {
	return cryptsetup(ctx, key, "open", "--type", "luks", "--allow-discards", "--disable-keyring", "--key-file", "-",
		device, string(m))
}

// grow fits the mapping to its device.
func (m cryptMapping) grow(ctx context.Context) error {
	return cryptsetup(ctx, nil, "resize", "--disable-keyring", string(m))
}

// finishFormat zeroes the beginning of a fresh volume. It overwrites the block with the mark last.
func (m cryptMapping) finishFormat(ctx context.Context) error {
	return interruptible(ctx, func() error {
		f, err := os.OpenFile(m.path(), os.O_WRONLY|os.O_SYNC, 0)
		if err != nil {
			return err
		}
		zeros := make([]byte, BlankBytes)
		if _, err = f.WriteAt(zeros[markBytes:], markBytes); err == nil {
			_, err = f.WriteAt(zeros[:markBytes], 0)
		}
		return errors.Join(err, f.Close())
	})
}

// remove removes the mapping, if it exists. If the mapping is open, the error is EBUSY, unless the parameter
// "later" is true: then the kernel removes the mapping at the last close. remove uses an ioctl because
// `cryptsetup close` reads the LUKS header first, and so would hang if no gateway answers.
func (m cryptMapping) remove(later bool) error {
	control, err := os.OpenFile("/dev/mapper/control", os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ENODEV) {
		return nil // the kernel has no device mapper
	}
	if err != nil {
		return err
	}
	defer control.Close()
	call := unix.DmIoctl{Version: [3]uint32{unix.DM_VERSION_MAJOR}, Data_size: unix.SizeofDmIoctl}
	copy(call.Name[:], m)
	if later {
		call.Flags = unix.DM_DEFERRED_REMOVE
	}
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, control.Fd(), unix.DM_DEV_REMOVE, uintptr(unsafe.Pointer(&call)))
	if errno != 0 && errno != unix.ENXIO {
		return fmt.Errorf("remove %s: %w", m.path(), errno)
	}
	// On a system without udev, cryptsetup created the device file itself, so it must be removed here.
	if err := os.Remove(m.path()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// errWrongKey means that no key of the LUKS header matches.
var errWrongKey = errors.New("the key is wrong")

// cryptsetup runs that program with key as its standard input.
func cryptsetup(ctx context.Context, key []byte, args ...string) error {
	_, err := cryptsetupOutput(ctx, key, args...)
	return err
}

// cryptsetupOutput is like cryptsetup, and returns what the program has printed.
func cryptsetupOutput(ctx context.Context, key []byte, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, "cryptsetup", args...)
	cmd.Stdin, cmd.Env = bytes.NewReader(key), append(os.Environ(), "LC_ALL=C")
	var out []byte
	err := interruptible(ctx, func() (err error) {
		out, err = cmd.CombinedOutput()
		var exit *exec.ExitError
		switch {
		case err == nil:
			return nil
		case errors.Is(err, exec.ErrNotFound):
			return block.Errorf(block.Unsupported,
				"encryption needs the program cryptsetup: install it, on Debian with `apt install cryptsetup-bin`")
		case errors.As(err, &exit) && exit.ExitCode() == 2: // cryptsetup(8): no permission (bad passphrase)
			return errWrongKey
		}
		return fmt.Errorf("cryptsetup %s: %w: %s", args[0], err, bytes.TrimSpace(out))
	})
	if err != nil { // after an interruption, out may still be written
		return nil, err
	}
	return out, nil
}

// interruptible runs fn, but waits for it only until ctx ends. I/O to a device without a gateway cannot
// be interrupted, not even by killing its process. It ends once the device has a connection again or is
// disconnected, and either may need this process to end first.
func interruptible(ctx context.Context, fn func() error) error {
	done := make(chan error, 1)
	go func() { done <- fn() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
