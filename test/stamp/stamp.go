// Package stamp fills a device with self-describing sectors and checks what is read back. Each
// 512-byte sector names its volume, its position, its writer and the sequence number of its write,
// protected by a checksum. So a check can tell lost, torn, misdirected, invented and resurrected
// data apart.
package stamp

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
)

// SectorBytes is the size of a stamped sector.
const SectorBytes = 512

const magic = 0x7053_746e_7269_4601

// Seq numbers the writes of one History, starting from 1. Seq 0 stands for a sector that reads as
// zero because it was never written.
type Seq uint64

// Stamp is the header with which a sector identifies itself. A sector of zeros has Seq 0.
type Stamp struct {
	Volume [16]byte
	Sector int64 // number of the sector within the volume
	Writer uint32
	Seq    Seq
}

// Sector layout, little-endian:
//
//	0 magic u64 | 8 volume 16 B | 24 sector u64 | 32 writer u32 | 36 zero u32
//	40 seq u64 | 48 filler of 460 B drawn from seq | 508 CRC-32 u32 of 0..507
//
// The checksum is deliberately not CRC32C, which protects Firn's blocks. The CRC of data followed
// by its own CRC is a constant. With CRC32C, all stamped blocks would therefore have the same
// checksum, and no torn block would be detected.
var ieee = crc32.IEEETable

// Put writes s to p, which is one sector long.
func (s Stamp) Put(p []byte) {
	_ = p[SectorBytes-1]
	binary.LittleEndian.PutUint64(p, magic)
	copy(p[8:], s.Volume[:])
	binary.LittleEndian.PutUint64(p[24:], uint64(s.Sector))
	binary.LittleEndian.PutUint32(p[32:], s.Writer)
	binary.LittleEndian.PutUint32(p[36:], 0)
	binary.LittleEndian.PutUint64(p[40:], uint64(s.Seq))
	x := uint64(s.Seq)*0x9e3779b97f4a7c15 + uint64(s.Sector)
	for i := 48; i < 504; i += 8 {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		binary.LittleEndian.PutUint64(p[i:], x)
	}
	binary.LittleEndian.PutUint32(p[504:], 0)
	binary.LittleEndian.PutUint32(p[508:], crc32.Checksum(p[:508], ieee))
}

// Parse reads the stamp of a sector. It fails if the bytes were not written by Put and are not all
// zero.
func Parse(p []byte) (Stamp, error) {
	_ = p[SectorBytes-1]
	var s Stamp
	if isZero(p[:SectorBytes]) {
		return s, nil
	}
	if got := binary.LittleEndian.Uint64(p); got != magic {
		return s, fmt.Errorf("no stamp: begins with %#x", got)
	}
	if crc32.Checksum(p[:508], ieee) != binary.LittleEndian.Uint32(p[508:]) {
		return s, fmt.Errorf("checksum of the stamp is wrong")
	}
	copy(s.Volume[:], p[8:])
	s.Sector = int64(binary.LittleEndian.Uint64(p[24:]))
	s.Writer = binary.LittleEndian.Uint32(p[32:])
	s.Seq = Seq(binary.LittleEndian.Uint64(p[40:]))
	return s, nil
}

func isZero(p []byte) bool {
	for _, b := range p {
		if b != 0 {
			return false
		}
	}
	return true
}
