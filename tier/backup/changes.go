package backup

import (
	"context"
	"errors"
	"math/bits"

	"firn.io/firn/internal/block"
)

// blockBitmap has a bit for each block of a chunk.
type blockBitmap [block.BlocksPerChunk / 64]uint64

func (b *blockBitmap) set(i int)     { b[i/64] |= 1 << (i % 64) }
func (b blockBitmap) has(i int) bool { return b[i/64]>>(i%64)&1 == 1 }
func (b blockBitmap) empty() bool    { return b == blockBitmap{} }

// blocks returns the bitmap of the blocks from one up to, but without, another. They may lie outside the chunk.
func blocks(from, to int64) (b blockBitmap) {
	below := func(n int64) uint64 { return 1<<min(max(n, 0), 64) - 1 }
	for i := range b {
		b[i] = below(to-int64(i)*64) &^ below(from-int64(i)*64)
	}
	return b
}

func (b blockBitmap) with(other blockBitmap) blockBitmap {
	for i := range b {
		b[i] |= other[i]
	}
	return b
}

func (b blockBitmap) without(other blockBitmap) blockBitmap {
	for i := range b {
		b[i] &^= other[i]
	}
	return b
}

func (b blockBitmap) within(other blockBitmap) blockBitmap { return b.without(b.without(other)) }

// bytes returns the size of the blocks whose bits are set.
func (b blockBitmap) bytes() (n int64) {
	for _, word := range b {
		n += int64(bits.OnesCount64(word)) * block.Size
	}
	return n
}

// changedBlocks says which blocks of a chunk may differ from the base backup. Those in zero need not be read.
type changedBlocks struct{ data, zero blockBitmap }

// changes returns the chunks of a part that may have changed, by their place in it. Zeros matter only where they
// hide something, so they are noted only for chunks that have objects in the table old. If all is set, or the
// changes are unknown, all data count as changed.
func (w *backupWriter) changes(ctx context.Context, part int, old Table, all bool) (map[int]changedBlocks, error) {
	out := map[int]changedBlocks{}
	begin := int64(part) * partBytes
	size := min(partBytes, w.m.SizeBytes-begin)
	note := func(from, to int64, zero bool) { // in blocks of the part
		for i := from / block.BlocksPerChunk; from < to && i*block.BlocksPerChunk < to; i++ {
			if zero && i >= int64(len(old)) {
				return
			}
			if zero && len(old[i]) == 0 {
				continue
			}
			c, some := out[int(i)], blocks(from-i*block.BlocksPerChunk, to-i*block.BlocksPerChunk)
			if zero {
				c.zero = c.zero.with(some)
			} else {
				c.data = c.data.with(some)
			}
			out[int(i)] = c
		}
	}
	each := func(from, to int64, zero bool) {
		if from, to = max(from-begin, 0), min(to-begin, size); from >= to {
			return
		}
		first, end := from/block.Size, (to+block.Size-1)/block.Size
		if zero && from%block.Size > 0 { // a block that is only partly zero must be read
			note(first, first+1, false)
			first++
		}
		if zero && to%block.Size > 0 {
			note(end-1, end, false)
			end--
		}
		note(first, end, zero)
	}
	if w.base != nil && !w.compare && !all {
		err := w.disk.Changes(ctx, begin, begin+size, each)
		if err == nil || !errors.Is(err, block.NotFound) {
			return out, err
		}
		w.compare = true
		clear(out)
	}
	err := w.disk.Data(ctx, begin, begin+size, func(from, to int64) { each(from, to, false) })
	for i, objects := range old {
		if c := out[i]; len(objects) > 0 {
			c.zero = blocks(0, block.BlocksPerChunk).without(c.data)
			out[i] = c
		}
	}
	return out, err
}
