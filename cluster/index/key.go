package index

import (
	"encoding/binary"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Every key begins with a replica's local id and a kind byte. A local id is valid only on this disk. Numbers
// in keys are big-endian, so that keys sort numerically. Local id 0 stands for the disk itself. Extents come
// last, so that opening a replica need not pass over any of them. Within a replica, keys refer to a
// volume by a number that comes from the group's state.
const (
	kindFormat  = 0x01 // local id 0: the format version
	kindCatalog = 0x02 // local id 0: group, replica

	kindGroup   = 0x01
	kindVolume  = 0x02 // volume id
	kindValue   = 0x03 // volume id
	kindMarker  = 0x04 // volume number, from, to, ^generation
	kindChunk   = 0x05 // volume number, chunk
	kindLive    = 0x06 // segment, its generation
	kindUsage   = 0x07 // volume number
	kindCopy    = 0x08
	kindJournal = 0x0f // band, number of the entry
	kindExtent  = 0x10 // volume number, chunk, block, ^generation, ^written
	kindOlder   = 0x11 // like kindExtent, but for extents that only snapshots see
)

type localID uint32

const (
	headLen    = 5
	markerLen  = headLen + 4 + 4 + 4 + 4
	chunkLen   = headLen + 4 + 4
	liveLen    = headLen + 4 + 8
	journalLen = headLen + 4 + 4
	usageLen   = headLen + 4
	volumeLen  = headLen + 16
	catalogLen = headLen + 8 + 8
	extentLen  = headLen + 4 + 4 + 2 + 4 + 8
)

func appendHead(dst []byte, l localID, kind byte) []byte {
	return append(binary.BigEndian.AppendUint32(dst, uint32(l)), kind)
}

func appendCatalogKey(dst []byte, k seglog.ReplicaKey) []byte {
	dst = appendHead(dst, 0, kindCatalog)
	dst = binary.BigEndian.AppendUint64(dst, uint64(k.Group))
	return binary.BigEndian.AppendUint64(dst, uint64(k.Replica))
}

func decodeCatalogKey(key []byte) (k seglog.ReplicaKey, ok bool) {
	if len(key) != catalogLen || key[4] != kindCatalog {
		return k, false
	}
	k.Group = block.GroupID(binary.BigEndian.Uint64(key[headLen:]))
	k.Replica = block.ReplicaID(binary.BigEndian.Uint64(key[headLen+8:]))
	return k, true
}

func appendVolumeKey(dst []byte, l localID, kind byte, v block.VolumeID) []byte {
	return append(appendHead(dst, l, kind), v[:]...)
}

func decodeVolumeKey(key []byte) (v block.VolumeID, ok bool) {
	if len(key) != volumeLen {
		return v, false
	}
	copy(v[:], key[headLen:])
	return v, true
}

func appendMarkerKey(dst []byte, l localID, volume uint32, g block.Generation, s markerSpan) []byte {
	dst = appendHead(dst, l, kindMarker)
	dst = binary.BigEndian.AppendUint32(dst, volume)
	dst = binary.BigEndian.AppendUint32(dst, uint32(s.from))
	dst = binary.BigEndian.AppendUint32(dst, uint32(s.to))
	return binary.BigEndian.AppendUint32(dst, ^uint32(g))
}

func decodeMarkerKey(key []byte) (volume uint32, g block.Generation, s markerSpan, ok bool) {
	if len(key) != markerLen {
		return 0, 0, s, false
	}
	volume = binary.BigEndian.Uint32(key[5:])
	s.from = block.Chunk(binary.BigEndian.Uint32(key[9:]))
	s.to = block.Chunk(binary.BigEndian.Uint32(key[13:]))
	g = block.Generation(^binary.BigEndian.Uint32(key[17:]))
	return volume, g, s, s.from < s.to
}

func appendChunkKey(dst []byte, l localID, volume uint32, c block.Chunk) []byte {
	dst = appendHead(dst, l, kindChunk)
	dst = binary.BigEndian.AppendUint32(dst, volume)
	return binary.BigEndian.AppendUint32(dst, uint32(c))
}

func decodeChunkKey(key []byte) (volume uint32, c block.Chunk, ok bool) {
	if len(key) != chunkLen {
		return 0, 0, false
	}
	return binary.BigEndian.Uint32(key[5:]), block.Chunk(binary.BigEndian.Uint32(key[9:])), true
}

func appendLiveKey(dst []byte, l localID, s seglog.SegmentID, generation uint64) []byte {
	dst = appendHead(dst, l, kindLive)
	dst = binary.BigEndian.AppendUint32(dst, uint32(s))
	return binary.BigEndian.AppendUint64(dst, generation)
}

func decodeLiveKey(key []byte) (s seglog.SegmentID, generation uint64, ok bool) {
	if len(key) != liveLen {
		return 0, 0, false
	}
	return seglog.SegmentID(binary.BigEndian.Uint32(key[5:])), binary.BigEndian.Uint64(key[9:]), true
}

func appendJournalKey(dst []byte, l localID, b bandID, entry uint32) []byte {
	dst = appendHead(dst, l, kindJournal)
	dst = binary.BigEndian.AppendUint32(dst, uint32(b))
	return binary.BigEndian.AppendUint32(dst, entry)
}

func decodeJournalKey(key []byte) (b bandID, entry uint32, ok bool) {
	if len(key) != journalLen {
		return 0, 0, false
	}
	b = bandID(binary.BigEndian.Uint32(key[5:]))
	return b, binary.BigEndian.Uint32(key[9:]), b <= lastBand
}

func appendUsageKey(dst []byte, l localID, volume uint32) []byte {
	return binary.BigEndian.AppendUint32(appendHead(dst, l, kindUsage), volume)
}

// extentKey identifies an extent within a replica.
type extentKey struct {
	volume  uint32
	chunk   block.Chunk
	block   uint16
	gen     block.Generation
	written block.Version
	older   bool // of kindOlder
}

func appendExtentKey(dst []byte, l localID, k extentKey) []byte {
	kind := len(dst) + headLen - 1
	dst = appendExtentPrefix(dst, l, k.volume, k.chunk, k.block)
	if k.older {
		dst[kind] = kindOlder
	}
	dst = binary.BigEndian.AppendUint32(dst, ^uint32(k.gen))
	return binary.BigEndian.AppendUint64(dst, ^uint64(k.written))
}

// appendExtentPrefix appends a key that sorts before all extents of the main range that begin at block
// b or later, and after all that begin earlier.
func appendExtentPrefix(dst []byte, l localID, volume uint32, c block.Chunk, b uint16) []byte {
	dst = appendHead(dst, l, kindExtent)
	dst = binary.BigEndian.AppendUint32(dst, volume)
	dst = binary.BigEndian.AppendUint32(dst, uint32(c))
	return binary.BigEndian.AppendUint16(dst, b)
}

func decodeExtentKey(key []byte) (k extentKey, ok bool) {
	if len(key) != extentLen || key[4] != kindExtent && key[4] != kindOlder {
		return k, false
	}
	k.older = key[4] == kindOlder
	k.volume = binary.BigEndian.Uint32(key[5:])
	k.chunk = block.Chunk(binary.BigEndian.Uint32(key[9:]))
	k.block = binary.BigEndian.Uint16(key[13:])
	k.gen = block.Generation(^binary.BigEndian.Uint32(key[15:]))
	k.written = block.Version(^binary.BigEndian.Uint64(key[19:]))
	return k, k.block < block.BlocksPerChunk
}
