package rawfs

import (
	"bytes"
	"cmp"
	"errors"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/vfs"
)

// minBytes is the smallest device that has room for a file.
const minBytes = (headUnits + 2*copies*minHalfUnits + 2) * unitBytes

// Content is what Probe has found on a device.
type Content struct {
	Size int64
	// Foreign names what is there, such as "an XFS file system", if the device is neither blank nor Firn's.
	Foreign string
	// Formatted means that the device is Firn's. Its Sequence rises with each change of its table of files.
	Formatted bool
	ID        [16]byte
	Sequence  uint64
	// Wiped means that the device is blank because of Wipe.
	Wiped bool

	sb      superblock
	newest  int // the copy that sb is from
	damaged int // copies
}

// Refusal returns the error for a device with foreign content.
func (c Content) Refusal(name string) error {
	return block.Errorf(block.Denied,
		"%s holds %s, and was not changed: give another device, or destroy all that it holds with `firn disk wipe %s`",
		name, c.Foreign, textfmt.Quote(name))
}

// Probe finds out what a device holds. It only reads.
func Probe(dev vfs.Device) (c Content, err error) {
	if c.Size, err = dev.Size(); err != nil {
		return c, err
	}
	if c.Size < minBytes {
		return c, block.Errorf(block.Invalid, "it is too small, with %d bytes", c.Size)
	}
	head, noHead := readAround(dev, 0, unitBytes)
	second, noSecond := readAround(dev, superblockAt[1], blockBytes)
	tail, noTail := readAround(dev, tailAt(c.Size), int(c.Size-tailAt(c.Size)))
	tail = tail[len(tail)-unitBytes:]
	sb, noFirst := decodeSuperblock(head, 0)
	_, noCopy := decodeSuperblock(second, 1)
	if noFirst == nil && noCopy == nil && sb.unitsFor(c.Size) > sb.units {
		clear(tail) // the device has grown over what others left there
	}
	// Signatures come first, since mkfs leaves one superblock or both, and mending would destroy its work (L11).
	if c.Foreign = signatureOf(head, tail, c.Size); c.Foreign != "" {
		if noFirst == nil || noCopy == nil {
			c.Foreign += overFirn
		}
		return c, nil
	}
	var bad [copies]error
	for i, p := range [][]byte{head, second} {
		sb, err := decodeSuperblock(p, i)
		switch bad[i] = err; {
		case errors.Is(err, block.Unsupported):
			return c, err
		case err != nil:
			c.damaged++
		case c.Formatted && sb.id != c.ID:
			return c, block.Errorf(block.Corrupt, "its superblocks are of two different disks of Firn")
		case !c.Formatted || sb.sequence > c.Sequence:
			c.Formatted, c.ID, c.Sequence, c.sb, c.newest = true, sb.id, sb.sequence, sb, i
		}
	}
	unreadable := cmp.Or(noHead, noSecond, noTail)
	switch {
	case c.Formatted && bad[0] == block.NotFound && !isZero(head[blockBytes:]):
		return Content{Size: c.Size, Foreign: "unknown data in its first MiB" + overFirn}, nil
	case c.Formatted:
	case unreadable != nil:
		return c, unreadable
	case bad[0] == block.Corrupt || bad[1] == block.Corrupt:
		return c, block.Errorf(block.Corrupt, "both copies of its superblock are damaged: %s", replaceIt)
	case !isZero(head):
		c.Foreign = "unknown data in its first MiB"
	case !isZero(tail):
		c.Foreign = cmp.Or(remainsOf(tail, c.Size), "unknown data in its last MiB")
	default:
		c.damaged, c.Wiped = 0, bytes.HasPrefix(second, []byte(wipedMagic))
	}
	return c, nil
}

const overFirn = ", written over a disk of Firn whose data may still be there (see docs/reference/devices.md)"

const replaceIt = "replace the disk, and its replicas are filled from others"

// tailAt returns the offset of the block in which a device's last MiB begins.
func tailAt(size int64) int64 { return (size - unitBytes) &^ (blockBytes - 1) }

// readAround reads n bytes past the page cache. Blocks that cannot be read are left zero, with an error.
func readAround(dev vfs.Device, off int64, n int) (p []byte, first error) {
	p = aligned(n)
	if _, err := dev.File(true).ReadAt(p, off); err == nil {
		return p, nil
	}
	for b := range slices.Chunk(p, blockBytes) {
		if _, err := dev.File(true).ReadAt(b, off); err != nil {
			clear(b)
			first = cmp.Or(first, err)
		}
		off += blockBytes
	}
	return p, first
}

func isZero(p []byte) bool { return bytes.Count(p, []byte{0}) == len(p) }

// signatures are the marks of other programs in the first MiB. They only name what is there: a new device is
// refused for any byte that is not zero. Containers come before what they may contain.
var signatures = []struct {
	what, magic string
	at          []int
}{
	{raidMember, raidMagic, []int{0, 4096}},
	{"a LUKS container", "LUKS\xba\xbe", []int{0}},
	{"a LUKS container", "SKUL\xba\xbe", []int{16 << 10}},
	{"an LVM physical volume", "LABELONE", []int{0, 512, 1024, 1536}},
	{"a Ceph OSD", "bluestore block device", []int{0}},
	{"a bcache or bcachefs device", "\xc6\x85\x73\xf6", []int{4096 + 24}},
	{"a qcow2 image", "QFI\xfb", []int{0}},
	{gptTable, gptMagic, []int{512, 4096}},
	{"an XFS file system", "XFSB", []int{0}},
	{"a btrfs file system", "_BHRfS_M", []int{64<<10 + 64}},
	{"an F2FS file system", "\x10\x20\xf5\xf2", []int{1024}},
	{"an NTFS file system", "NTFS    ", []int{3}},
	{"an exFAT file system", "EXFAT   ", []int{3}},
	{"a FAT file system", "FAT32   ", []int{82}},
	{"a FAT file system", "FAT16   ", []int{54}},
	{"an ISO 9660 file system", "CD001", []int{32769}},
	{"a SquashFS file system", "hsqs", []int{0}},
	{"swap space", "SWAPSPACE2", []int{4<<10 - 10, 16<<10 - 10, 64<<10 - 10}},
	{"an ext2, ext3 or ext4 file system", "\x53\xef", []int{1080}},
	{"a DOS partition table", "\x55\xaa", []int{510}},
}

const (
	raidMember, raidMagic = "a member of a RAID array", "\xfc\x4e\x2b\xa9"
	gptTable, gptMagic    = "a GPT partition table", "EFI PART"
	zfsMember             = "a member of a ZFS pool"
	zfsLabelBytes         = 256 << 10
)

func has(p []byte, magic string, at ...int) bool {
	return slices.ContainsFunc(at, func(i int) bool { return bytes.HasPrefix(p[i:], []byte(magic)) })
}

// signatureOf names the owner of a device from its first and last MiB, or returns "".
func signatureOf(head, tail []byte, size int64) string {
	// Linux's formats 1.0 and 0.90, Intel's, and DDF. The start of such a member is that of its array.
	end := len(tail)
	if has(tail, raidMagic, end-int(size%(4<<10))-8<<10, end-int(size%(64<<10))-64<<10) ||
		has(tail, "Intel Raid ISM Cfg Sig. ", end-1024, end-8192) || has(tail, "\xde\x11\xde\x11", end-512) {
		return raidMember
	}
	for _, s := range signatures {
		if has(head, s.magic, s.at...) {
			return s.what
		}
	}
	if isZFSLabel(head) || isZFSLabel(head[zfsLabelBytes:]) {
		return zfsMember
	}
	return ""
}

// remainsOf names the owner of a device whose start was erased, or returns "".
func remainsOf(tail []byte, size int64) string {
	switch end := len(tail); {
	case has(tail, gptMagic, end-512, end-4096):
		return gptTable
	case isZFSLabel(tail[end-int(size%zfsLabelBytes)-zfsLabelBytes:]):
		return zfsMember
	}
	return ""
}

// isZFSLabel looks for an uberblock, of either byte order, in the second half of a label.
func isZFSLabel(p []byte) bool {
	for at := zfsLabelBytes / 2; at < zfsLabelBytes; at += 1024 {
		if n := le.Uint64(p[at:]); n == 0x00bab10c || n == 0x0cb1ba00<<32 {
			return true
		}
	}
	return false
}

// Wipe makes a device blank, whatever it holds, and checks the result. It erases only the start and the end.
func Wipe(dev vfs.Device) error {
	size, err := dev.Size()
	if err != nil {
		return err
	}
	if size < minBytes {
		return block.Errorf(block.Invalid, "it is too small, with %d bytes", size)
	}
	f, mark := dev.File(true), aligned(blockBytes)
	copy(mark, wipedMagic)
	// One unit more than the superblocks need, since LUKS may have its second header there.
	if err := cmp.Or(dev.Zero(0, (headUnits+1)*unitBytes), dev.Zero(tailAt(size), size-tailAt(size))); err != nil {
		return err
	}
	if _, err := f.WriteAt(mark, superblockAt[1]); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	c, err := Probe(dev)
	if err == nil && !c.Wiped {
		err = block.Errorf(block.Corrupt, "it does not read as blank after it was wiped: replace it")
	}
	return err
}
