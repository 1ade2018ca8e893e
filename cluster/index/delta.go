package index

import (
	"math/bits"
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// volumeDelta holds the changes applied to a volume since the last freeze.
type volumeDelta struct {
	chunks map[block.Chunk]*chunkDelta
	blocks int64 // live blocks that the delta's extents have in segments of this disk
}

// chunkDelta holds a chunk's new extents in the order of their first blocks.
type chunkDelta struct {
	// version is the version of the last change of content, or 0 if there was none.
	version block.Version
	// extras is true if the chunk's stored record holds more than the chunk's version.
	extras bool
	// changed is the version of the last change of the chunk's objects, or 0 if there was none. The field named
	// lists the objects added to the chunk's record, and the field forgotten lists the numbers of the objects
	// removed from it.
	changed   block.Version
	named     []coldObject
	forgotten []uint32

	extents []deltaExtent
	crcs    []uint32 // for extents of more than one block
	waste   int      // number of entries in crcs that no extent uses
}

// deltaExtent is one extent in memory. It takes 32 bytes and has no pointers.
type deltaExtent struct {
	written block.Version
	gen     block.Generation
	segment seglog.SegmentID // if cold, the object's number
	crc     uint32           // CRC of a single block; otherwise the index of the first CRC in crcs
	block   uint16           // first block, within the chunk
	at      uint16           // position of the first block in the segment; if cold, 16 x frame + block in frame
	live    uint16           // bit i: some view may see block i, as far as the delta shows
	count   uint8
	flags   uint8
}

const (
	extentZero  = 1 << 0
	extentMoved = 1 << 1 // added by a move: lower layers may hold newer extents
	extentCold  = 1 << 2 // in an object of chunkDelta.named
	extentOlder = 1 << 3 // looked up in a snapshot: lower layers may hold newer extents
)

// newest reports whether lower layers have no newer version of the extent's blocks.
func (e *deltaExtent) newest() bool { return e.flags&(extentMoved|extentOlder) == 0 }

func (e *deltaExtent) cold() bool { return e.flags&extentCold != 0 }

// local reports whether the bytes are in a segment of this disk, and therefore have live bits.
func (e *deltaExtent) local() bool { return e.flags&(extentZero|extentCold) == 0 }

func (e *deltaExtent) zero() bool { return e.flags&extentZero != 0 }

// overlap returns which blocks of e are in [first, first+count), relative to e.
func overlap(e *deltaExtent, first uint16, count uint8) uint16 {
	lo := max(e.block, first)
	hi := min(e.block+uint16(e.count), first+uint16(count))
	if lo >= hi {
		return 0
	}
	return (1<<(hi-lo) - 1) << (lo - e.block)
}

func (c *chunkDelta) crcsOf(e *deltaExtent) []uint32 {
	switch {
	case e.zero():
		return nil
	case e.count == 1:
		return []uint32{e.crc}
	}
	return c.crcs[e.crc : e.crc+uint32(e.count)]
}

func (c *chunkDelta) crcAt(e *deltaExtent, i uint16) uint32 {
	if e.count == 1 {
		return e.crc
	}
	return c.crcs[e.crc+uint32(i)]
}

// cell returns the extents of the 64 KiB cell that begins at block base.
func (c *chunkDelta) cell(base uint16) []deltaExtent {
	lo := c.search(base)
	hi := lo
	for hi < len(c.extents) && c.extents[hi].block < base+cellBlocks {
		hi++
	}
	return c.extents[lo:hi]
}

// search returns the index of the first extent that begins at b or later.
func (c *chunkDelta) search(b uint16) int {
	lo, hi := 0, len(c.extents)
	for lo < hi {
		m := int(uint(lo+hi) / 2)
		if c.extents[m].block < b {
			lo = m + 1
		} else {
			hi = m
		}
	}
	return lo
}

// insert adds e, unless newer extents of the delta hide all of it, and removes what e hides. If blocks of a
// local extent are no longer visible in any view, insert removes them from the delta and calls the callback
// dead with the extent and a mask of these blocks, relative to the extent. On entry, e.live holds the blocks of
// e that may be visible. insert clears the bits of blocks that are already hidden and returns the remaining
// mask, or 0 if it did not add e.
//
// If the same bytes are in two places, the place that was inserted later wins. The exception is that a move
// never replaces a place in a cold object, because collection may copy blocks before the object is committed
// and report the move afterwards (T2).
func (c *chunkDelta) insert(e deltaExtent, crcs []uint32, keep *viewRetention, dead func(*deltaExtent, uint16)) uint16 {
	base := e.block &^ (cellBlocks - 1)
	lo := c.search(base)
	end := lo
	put := lo // where the next remaining extent goes
	pos := lo // where e goes
	for ; end < len(c.extents) && c.extents[end].block < base+cellBlocks; end++ {
		x := &c.extents[end]
		if over := overlap(x, e.block, e.count); over != 0 {
			if x.gen > e.gen || x.gen == e.gen &&
				(x.written > e.written || x.written == e.written && x.cold() && e.flags&extentMoved != 0) {
				if !keep.needs(e.gen, x.gen) {
					e.live &^= overlap(&e, x.block, x.count)
				}
			} else if hit := over & x.live; hit != 0 && !keep.needs(x.gen, e.gen) {
				x.live &^= hit
				if x.local() {
					dead(x, hit)
				}
				if x.live == 0 {
					if x.count > 1 && !x.zero() {
						c.waste += int(x.count)
					}
					continue
				}
			}
		}
		if put != end {
			c.extents[put] = *x
		}
		put++
		if x.block <= e.block {
			pos = put
		}
	}
	if e.live == 0 {
		c.extents = slices.Delete(c.extents, put, end)
		return 0
	}
	c.addCRCs(&e, crcs)
	if put == end {
		c.extents = slices.Insert(c.extents, pos, e)
		return e.live
	}
	copy(c.extents[pos+1:put+1], c.extents[pos:put])
	c.extents[pos] = e
	c.extents = slices.Delete(c.extents, put+1, end)
	return e.live
}

func (c *chunkDelta) addCRCs(e *deltaExtent, crcs []uint32) {
	switch {
	case e.zero():
	case e.count == 1:
		e.crc = crcs[0]
	default:
		if len(c.crcs)+len(crcs) > cap(c.crcs) && c.waste > len(c.crcs)/2 {
			c.compactCRCs()
		}
		e.crc = uint32(len(c.crcs))
		c.crcs = append(c.crcs, crcs...)
	}
}

// compactCRCs removes the CRCs that no extent uses any more.
func (c *chunkDelta) compactCRCs() {
	packed := make([]uint32, 0, len(c.crcs))
	for i := range c.extents {
		e := &c.extents[i]
		if e.count > 1 && !e.zero() {
			from := uint32(len(packed))
			packed = append(packed, c.crcs[e.crc:e.crc+uint32(e.count)]...)
			e.crc = from
		}
	}
	c.crcs, c.waste = packed, 0
}

// bytes returns the approximate memory usage of a chunk's delta.
func (c *chunkDelta) bytes() int64 {
	return int64(cap(c.extents))*32 + int64(cap(c.crcs))*4 + int64(len(c.named))*1024 + 192
}

func blocksIn(mask uint16) int64 { return int64(bits.OnesCount16(mask)) }
