package cache

import (
	"encoding/binary"
	"math/bits"

	"firn.io/firn/internal/block"
)

// slotTable maps blocks to the slots of an SSD. It is a hash table with chained buckets. It takes
// slotCost bytes per slot, all reserved at the start.
//
// The table stores a 64-bit hash of each key instead of the key. If two blocks have the same hash, only the
// later one is held. A look-up of the earlier one fails the checksum, which covers the key too.
type slotTable struct {
	first []uint32 // by bucket: its first slot + 1, or 0
	next  []uint32 // by slot: the next slot in the same bucket + 1, or 0
	hash  []uint64 // by slot: 0 if the slot is empty
	sum   []uint32 // by slot: see sumOf
	held  int
}

const slotCost = 4 + 4 + 8 + 4

func newSlots(n int) slotTable {
	return slotTable{first: make([]uint32, n), next: make([]uint32, n), hash: make([]uint64, n), sum: make([]uint32, n)}
}

// hashOf returns the hash of a block's key. It is never 0.
func hashOf(space, b uint64) uint64 {
	const m = 0xd6e8feb86659fd93
	h := (space*0x9e3779b97f4a7c15 ^ b) * m
	h = (h ^ h>>32) * m
	return h ^ h>>32 | 1
}

// sumOf returns the checksum of a block's content and key. crc is the checksum of the content.
func sumOf(crc uint32, space, b uint64) uint32 {
	var k [keyBytes]byte
	binary.LittleEndian.PutUint64(k[:], space)
	binary.LittleEndian.PutUint64(k[8:], b)
	return block.UpdateCRC(crc, k[:])
}

func (x *slotTable) bucket(hash uint64) *uint32 {
	i, _ := bits.Mul64(hash, uint64(len(x.first)))
	return &x.first[i]
}

func (x *slotTable) find(hash uint64) (slot uint32, ok bool) {
	for c := *x.bucket(hash); c != 0; c = x.next[c-1] {
		if x.hash[c-1] == hash {
			return c - 1, true
		}
	}
	return 0, false
}

// put records that a slot holds a block. No other slot holds that block afterwards.
func (x *slotTable) put(slot uint32, hash uint64, sum uint32) {
	x.clear(slot)
	if old, ok := x.find(hash); ok {
		x.clear(old)
	}
	b := x.bucket(hash)
	x.hash[slot], x.sum[slot], x.next[slot] = hash, sum, *b
	*b = slot + 1
	x.held++
}

func (x *slotTable) clear(slot uint32) {
	if x.hash[slot] == 0 {
		return
	}
	at := x.bucket(x.hash[slot])
	for *at != slot+1 {
		at = &x.next[*at-1]
	}
	*at = x.next[slot]
	x.hash[slot], x.next[slot] = 0, 0
	x.held--
}

func (x *slotTable) reset() {
	clear(x.first)
	clear(x.hash) // put sets the rest
	x.held = 0
}
