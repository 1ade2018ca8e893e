package csi

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"unsafe"

	"golang.org/x/sys/unix"

	"firn.io/firn/host/attach"
	"firn.io/firn/host/nfs"
	"firn.io/firn/internal/block"
)

// A volume records in its own blocks that its first mkfs is under way: marks are written before mkfs, and erased
// before the first mount. Unlike a record in the catalog, they are always as old as the data, whatever is cloned,
// reverted or restored (decision 48).

const (
	// blankBytes is how much of a device must read as zeros before a file system is made there. All file
	// systems and partition tables begin within it. On a new encrypted device, only this range reads as zeros.
	blankBytes = attach.BlankBytes
	// markBytes is the largest block of a device. Only a whole mark counts.
	markBytes = 4096

	extSuperblockEnd = 2048
	extMagicOffset   = 56
	extMagic         = "\x53\xef"
	xfsMagic         = "XFSB"
	xfsInProgress    = 126 // the offset of sb_inprogress
)

// markOffsets are far apart, since mkfs overwrites some of them. They stay the same when a volume grows.
var markOffsets = []int64{1792 << 10, 7 << 20, 100 << 20, 3172 << 20}

func mark(fileSystem string, offset int64) []byte {
	return fmt.Appendf(nil, "%-*s", markBytes,
		fmt.Sprintf("firn csi has not finished mkfs.%s on this volume. This is byte %d.", fileSystem, offset))
}

func isZero(p []byte) bool { return !slices.ContainsFunc(p, func(b byte) bool { return b != 0 }) }

// openDirect bypasses the page cache, as mkfs.xfs does. The cache may have a mark where the volume has metadata.
func openDirect(device string, flags int) (*os.File, error) {
	return os.OpenFile(device, flags|unix.O_DIRECT, 0)
}

// aligned returns n zero bytes that are fit for direct I/O.
func aligned(n int) []byte {
	p := make([]byte, n+markBytes)
	return p[-uintptr(unsafe.Pointer(&p[0]))%markBytes:][:n]
}

// readAt returns n bytes of a device, or fewer at its end.
func readAt(f *os.File, offset int64, n int) ([]byte, error) {
	p := aligned(n)
	n, err := f.ReadAt(p, offset)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return p[:n], err
}

// findMarks returns the offsets at which a device has a mark, and those at which it has room for one.
func findMarks(f *os.File, fileSystem string) (marked, possible []int64, _ error) {
	for _, offset := range markOffsets {
		p, err := readAt(f, offset, markBytes)
		if err != nil {
			return nil, nil, err
		}
		if len(p) == markBytes {
			possible = append(possible, offset)
		}
		if bytes.Equal(p, mark(fileSystem, offset)) {
			marked = append(marked, offset)
		}
	}
	return marked, possible, nil
}

// writeMarks durably writes content at offsets. It fails while the device is mounted, or an earlier mkfs still runs.
func writeMarks(device string, offsets []int64, content func(offset int64) []byte) error {
	if len(offsets) == 0 {
		return nil
	}
	f, err := openDirect(device, os.O_WRONLY|os.O_EXCL)
	if err != nil {
		return err
	}
	for _, offset := range offsets {
		if err == nil {
			_, err = f.WriteAt(append(aligned(markBytes)[:0], content(offset)...), offset)
		}
	}
	return errors.Join(err, f.Sync(), f.Close())
}

// eraseMarks erases the marks that mkfs has not overwritten.
func eraseMarks(device, fileSystem string) error {
	f, err := openDirect(device, os.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()
	marked, _, err := findMarks(f, fileSystem)
	if err != nil {
		return err
	}
	return writeMarks(device, marked, func(int64) []byte { return make([]byte, markBytes) })
}

// ensureFileSystem makes sure that a device has that file system, and reports whether it had to make it. It formats
// only a device that is blank, or on which its own mkfs has not finished. blkid's word is not enough: it also finds
// nothing if it cannot read the device or does not recognize the content.
func (m *localHost) ensureFileSystem(device, fileSystem string, readOnly bool) (made bool, err error) {
	found, err := m.mounts.GetDiskFormat(device)
	switch {
	case err != nil:
		return false, block.Wrap(block.Internal, err, "look for a file system on %s with blkid", device)
	case found == "crypto_LUKS":
		return false, block.Errorf(block.Busy,
			"%s is encrypted: use a StorageClass with encrypted: \"true\" and the Secret of its origin", device)
	case found != "" && found != fileSystem:
		return false, block.Errorf(block.Busy, "%s has %s, not %s: ask for that as the file system", device, found,
			fileSystem)
	}
	made, offsets, err := m.needsFormat(device, fileSystem, found != "")
	switch {
	case err != nil && found != "": // one lost block must not keep a file system from being mounted
		return false, nil
	case err != nil:
		return false, err
	case !made && found == "":
		return false, block.Errorf(block.Busy,
			"%s has data, but no file system: use it as a raw block volume, or clear its first MiB if nobody needs the data",
			device)
	case made && readOnly:
		return false, block.Errorf(block.Busy, "%s has no file system yet: mount it for writing once", device)
	case readOnly:
		return false, nil
	case made:
		if err := m.format(device, fileSystem, offsets); err != nil {
			return false, err
		}
	}
	return made, eraseMarks(device, fileSystem)
}

// needsFormat reports whether a device is blank or unfinished, and returns the offsets for its marks. known says
// that blkid has found the file system.
//
// A mark alone proves nothing, since somebody who does not know marks may have gone on from there. So the
// superblock, which mkfs completes last, must be unfinished too.
func (m *localHost) needsFormat(device, fileSystem string, known bool) (needs bool, offsets []int64, err error) {
	f, err := openDirect(device, os.O_RDONLY)
	if err != nil {
		return false, nil, err
	}
	defer f.Close()
	head, err := readAt(f, 0, blankBytes)
	if err != nil || len(head) < extSuperblockEnd {
		return false, nil, err
	}
	marked, offsets, err := findMarks(f, fileSystem)
	switch {
	case err != nil:
	case isZero(head):
		needs = !known
	case len(marked) == 0:
	case fileSystem == "xfs":
		needs = bytes.HasPrefix(head, []byte(xfsMagic)) && head[xfsInProgress] == 1
	case !known && isZero(head[:extSuperblockEnd]):
		var used bool
		used, err = m.hasExtFiles(f)
		needs = !used
	}
	return needs, offsets, err
}

// extEntry matches a line of debugfs's `ls -p` for a file, and captures its name.
var extEntry = regexp.MustCompile(`(?m)^/[1-9]\d*/\d+/\d+/\d+/([^/]+)/`)

// hasExtFiles reports whether a backup superblock leads to files. The primary one was then lost, not unfinished.
func (m *localHost) hasExtFiles(f *os.File) (bool, error) {
	for blockBytes, backup := range map[int64]int64{1024: 8193, 2048: 16384, 4096: 32768} {
		at := backup*blockBytes + extMagicOffset
		p, err := readAt(f, at-at%markBytes, markBytes)
		if err != nil {
			return false, err
		}
		if len(p) < markBytes || !bytes.HasPrefix(p[at%markBytes:], []byte(extMagic)) {
			continue
		}
		out, err := m.mounts.Exec.Command("debugfs", "-c", "-b", fmt.Sprint(blockBytes), "-s", fmt.Sprint(backup),
			"-R", "ls -p /", f.Name()).CombinedOutput()
		if err != nil {
			return false, block.Wrap(block.Internal, err, "look for files on %s with debugfs: %s", f.Name(), out)
		}
		for _, entry := range extEntry.FindAllSubmatch(out, -1) {
			if !slices.Contains([]string{".", "..", "lost+found"}, string(entry[1])) {
				return true, nil
			}
		}
	}
	return false, nil
}

// format marks a device at offsets, and runs mkfs. A discard would take the marks away.
func (m *localHost) format(device, fileSystem string, offsets []int64) error {
	options := []string{"-F", "-m0", "-E", "nodiscard"}
	if fileSystem == "xfs" { // the next node may have an older kernel
		pinned, err := nfs.XFSOptions(context.Background(), device)
		if err != nil {
			return err
		}
		options = append(pinned, "-f", "-K")
	}
	if err := writeMarks(device, offsets, func(at int64) []byte { return mark(fileSystem, at) }); err != nil {
		return err
	}
	if out, err := m.mounts.Exec.Command("mkfs."+fileSystem, append(options, device)...).CombinedOutput(); err != nil {
		return block.Wrap(block.Internal, err, "mkfs.%s on %s: %s", fileSystem, device, bytes.TrimSpace(out))
	}
	return nil
}
