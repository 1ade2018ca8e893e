package rawfs

import (
	"bytes"
	"encoding/binary"
	iofs "io/fs"
	"unsafe"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
)

// Format is the version of the format that this build reads and writes.
const Format = 1

const (
	// unitBytes is the unit of allocation.
	unitBytes  = 1 << 20
	blockBytes = vfs.Align
	copies     = 2

	// headUnits come before the journal. They hold the superblocks.
	headUnits = 4
	// A half of the journal has room for the table of unitsPerHalfUnit units for each unit of its own: 128
	// bytes for a segment of 64 MiB, which needs 39 if it is in one piece.
	unitsPerHalfUnit           = 1 << 19
	minHalfUnits, maxHalfUnits = 4, 256
	// growthFactor is how many times its first size a device can grow to.
	growthFactor = 32
	maxNameBytes = 255

	magic = "FIRNDISK"
	// wipedMagic takes the place of the second superblock after Wipe.
	wipedMagic = "FIRNWIPE"
	// superblockCRC is the offset of the checksum, in every format. All lies in one sector, so it is not torn.
	superblockCRC = 252

	blockHeaderBytes = 36
	blockRoom        = blockBytes - blockHeaderBytes
	entryHeaderBytes = 14
	extentBytes      = 8
)

// superblockAt has the offset of each copy.
var superblockAt = [copies]int64{0, 3 * unitBytes}

var le = binary.LittleEndian

// superblock describes the device, and says where the journal ends (L10).
type superblock struct {
	id        [16]byte
	sequence  uint64 // rises with each write
	epoch     uint64 // the sequence with which the journal began in its half
	units     uint32 // where the space for files ends
	halfUnits uint32
	half      uint32 // 0 or 1
	blocks    uint32 // the length of the journal
}

func newSuperblock(id [16]byte, size int64) superblock {
	half := (size/unitBytes*growthFactor + unitsPerHalfUnit - 1) / unitsPerHalfUnit
	sb := superblock{id: id, halfUnits: uint32(min(maxHalfUnits, max(minHalfUnits, half)))}
	sb.units = sb.unitsFor(size)
	return sb
}

// unitsFor returns where the space for files ends on a device of that size. The last MiB stays empty: there,
// the data of a volume could look like the signature of a RAID member.
func (sb superblock) unitsFor(size int64) uint32 {
	return uint32(max(0, min(size/unitBytes-1, int64(sb.halfUnits)*unitsPerHalfUnit)))
}

func (sb superblock) firstUnit() uint32  { return headUnits + 2*copies*sb.halfUnits }
func (sb superblock) halfBlocks() uint32 { return sb.halfUnits * (unitBytes / blockBytes) }

// journalAt returns the offset of a block of the journal in copy c.
func (sb superblock) journalAt(c int, index uint32) int64 {
	return int64(headUnits+(2*uint32(c)+sb.half)*sb.halfUnits)*unitBytes + int64(index)*blockBytes
}

func (sb superblock) encode(c int) []byte {
	p := aligned(blockBytes)
	copy(p, magic)
	le.PutUint32(p[8:], Format)
	le.PutUint32(p[12:], uint32(c))
	copy(p[16:], sb.id[:])
	le.PutUint64(p[32:], sb.sequence)
	le.PutUint64(p[40:], sb.epoch)
	for i, n := range []uint32{sb.units, sb.halfUnits, sb.half, sb.blocks} {
		le.PutUint32(p[48+4*i:], n)
	}
	le.PutUint32(p[superblockCRC:], block.CRC(p[:superblockCRC]))
	return p
}

// decodeSuperblock decodes the block p as copy c. Errors are of kind NotFound, Corrupt or Unsupported.
func decodeSuperblock(p []byte, c int) (superblock, error) {
	switch {
	case !bytes.HasPrefix(p, []byte(magic)):
		return superblock{}, block.NotFound
	case le.Uint32(p[superblockCRC:]) != block.CRC(p[:superblockCRC]):
		return superblock{}, block.Corrupt
	case le.Uint32(p[8:]) != Format:
		return superblock{}, block.Errorf(block.Unsupported,
			"it has format %d, this build knows %d: start the build of Firn that wrote it, or a newer one",
			le.Uint32(p[8:]), Format)
	}
	sb := superblock{id: [16]byte(p[16:]), sequence: le.Uint64(p[32:]), epoch: le.Uint64(p[40:]),
		units: le.Uint32(p[48:]), halfUnits: le.Uint32(p[52:]), half: le.Uint32(p[56:]), blocks: le.Uint32(p[60:])}
	if le.Uint32(p[12:]) != uint32(c) || sb.halfUnits < minHalfUnits || sb.halfUnits > maxHalfUnits || sb.half > 1 ||
		sb.blocks > sb.halfBlocks() || sb.units <= sb.firstUnit() || sb.epoch > sb.sequence || sb.sequence > 1<<63 {
		return superblock{}, block.Corrupt
	}
	return sb, nil
}

func blocksFor(entryBytes int) uint32 { return uint32((entryBytes + blockRoom - 1) / blockRoom) }

// encodeBlocks cuts entries into the blocks that follow the journal's end.
func (sb superblock) encodeBlocks(entries []byte) []byte {
	out := aligned(int(blocksFor(len(entries))) * blockBytes)
	for i := uint32(0); len(entries) > 0; i++ {
		p := out[i*blockBytes:][:blockBytes]
		n := copy(p[blockHeaderBytes:], entries)
		entries = entries[n:]
		copy(p[4:], sb.id[:])
		le.PutUint64(p[20:], sb.epoch)
		le.PutUint32(p[28:], sb.blocks+i)
		le.PutUint32(p[32:], uint32(n))
		le.PutUint32(p, block.CRC(p[4:]))
	}
	return out
}

// decodeBlock returns the content of p, if p is the journal's block with that index.
func (sb superblock) decodeBlock(p []byte, index uint32) ([]byte, bool) {
	n := le.Uint32(p[32:])
	if le.Uint32(p) != block.CRC(p[4:blockBytes]) || [16]byte(p[4:]) != sb.id || le.Uint64(p[20:]) != sb.epoch ||
		le.Uint32(p[28:]) != index || n > blockRoom {
		return nil, false
	}
	return p[blockHeaderBytes:][:n], true
}

// The kinds of entries.
const (
	entryRemoved = 1 + iota
	entryFolder
	entryFile
)

// appendEntry appends what name now stands for. n is nil if it was removed.
func appendEntry(p []byte, name string, n *inode) []byte {
	kind, l := byte(entryRemoved), &layout{}
	switch {
	case n == nil:
	case n.dir:
		kind = entryFolder
	default:
		kind, l = entryFile, n.layout.Load()
	}
	p = le.AppendUint64(append(p, kind, byte(len(name))), uint64(l.size))
	p = append(le.AppendUint32(p, uint32(len(l.extents))), name...)
	for _, e := range l.extents {
		p = le.AppendUint32(le.AppendUint32(p, e.start), e.units)
	}
	return p
}

// decodeEntries returns the table of names that the entries lead to.
func decodeEntries(p []byte) (map[string]*inode, bool) {
	names := map[string]*inode{}
	for len(p) >= entryHeaderBytes {
		kind, nameBytes, count := p[0], int(p[1]), int64(le.Uint32(p[10:]))
		l := &layout{size: int64(le.Uint64(p[2:]))}
		if p = p[entryHeaderBytes:]; int64(nameBytes)+count*extentBytes > int64(len(p)) {
			return nil, false
		}
		name := string(p[:nameBytes])
		for p = p[nameBytes:]; count > 0; count, p = count-1, p[extentBytes:] {
			l.extents = append(l.extents, extent{le.Uint32(p), le.Uint32(p[4:])})
		}
		switch {
		case !iofs.ValidPath(name) || name == root || kind < entryRemoved || kind > entryFile ||
			l.size < 0 || l.size > l.capacity() || kind != entryFile && len(l.extents) > 0:
			return nil, false
		case kind == entryRemoved:
			delete(names, name)
		default:
			names[name] = newInode(name, kind == entryFolder, l)
		}
	}
	return names, len(p) == 0
}

// aligned returns n zeros at an address that is fit for direct I/O.
func aligned(n int) []byte {
	p := make([]byte, n+vfs.Align)
	skip := int(-uintptr(unsafe.Pointer(&p[0])) & (vfs.Align - 1))
	return p[skip : skip+n : skip+n]
}
