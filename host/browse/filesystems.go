package browse

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"firn.io/firn/internal/block"
)

// fileSystem says how a type of file system is mounted.
type fileSystem struct {
	// driver is the kernel's name for it.
	driver, options string
	// noReplay is the option that leaves its journal alone, if it has one.
	noReplay string
}

// A superblock of ext4 may ask for a panic at the first error.
var ext4 = fileSystem{"ext4", "errors=continue", "noload"}

// fileSystems go by the names of blkid. A backup cannot make the kernel load any other driver.
var fileSystems = map[string]fileSystem{
	"ext2": ext4, "ext3": ext4, "ext4": ext4,
	"xfs":   {"xfs", "nouuid", "norecovery"},
	"btrfs": {"btrfs", "subvolid=5", "rescue=nologreplay"},
	"ntfs":  {driver: "ntfs3"}, "vfat": {driver: "vfat"}, "exfat": {driver: "exfat"},
	"iso9660": {driver: "iso9660"}, "squashfs": {driver: "squashfs"}, "erofs": {driver: "erofs"},
}

// nextStep says how to get at the files of a part that holds no file system by itself.
func nextStep(p *Part) string {
	switch p.Type {
	case "crypto_LUKS":
		return fmt.Sprintf("it is encrypted: run `cryptsetup open %s old`, and mount /dev/mapper/old", p.Path)
	case "LVM2_member":
		return fmt.Sprintf("it holds LVM: run `vgimportclone -n old $(losetup -f --show %s)` and `vgchange -ay old`, and mount what is in /dev/old",
			p.Path)
	}
	return ""
}

// The superblock of btrfs, and the places of its fields.
const (
	btrfsSuperAt, btrfsSuperBytes = 64 << 10, 4096

	btrfsID, btrfsDevices, btrfsFeatures, btrfsSumType, btrfsMetadataID = 0x20, 0x88, 0xbc, 0xc4, 0x23b

	btrfsHasMetadataID       = 1 << 10
	btrfsCRC32C, btrfsSHA256 = 0, 2
)

// renameBtrfs gives a btrfs a new UUID, in the overlay. The kernel would otherwise take it for a device of the
// original. `btrfstune -m` does the same, but not for a file system that was in use.
func renameBtrfs(s section) error {
	le, p := binary.LittleEndian, make([]byte, btrfsSuperBytes)
	if _, err := s.disk.ReadAt(p, s.off+btrfsSuperAt); err != nil {
		return err
	}
	if n := le.Uint64(p[btrfsDevices:]); n != 1 { // the kernel might add this machine's disks, and write to them
		return block.Errorf(block.Unsupported, "this btrfs spans %d devices: restore all of their volumes", n)
	}
	kind := le.Uint16(p[btrfsSumType:])
	if kind != btrfsCRC32C && kind != btrfsSHA256 {
		return nil
	}
	if features := le.Uint64(p[btrfsFeatures:]); features&btrfsHasMetadataID == 0 {
		le.PutUint64(p[btrfsFeatures:], features|btrfsHasMetadataID)
		copy(p[btrfsMetadataID:], p[btrfsID:][:16])
	}
	id := block.NewUUID()
	copy(p[btrfsID:], id[:])
	if sum := sha256.Sum256(p[btrfsID:]); kind == btrfsSHA256 {
		copy(p, sum[:])
	} else {
		le.PutUint32(p, block.CRC(p[btrfsID:]))
	}
	_, err := s.disk.WriteAt(p, s.off+btrfsSuperAt)
	return err
}
