package gateway

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Cache holds blocks that were read from the Backend of one attachment (K1). Its methods, except
// ReadMemory and Hits, must be called on the volume's loop. Blocks are numbered from the start of
// the volume.
type Cache interface {
	// Begin is called before all other methods. The callback "changing" reports whether a change of any of the
	// blocks [from, to) may be in flight. The Cache must call it only on the volume's loop.
	Begin(changing func(from, to uint64) bool)
	// Drop must be called before a change of the blocks [from, to) is sent. From then until the change is answered,
	// the callback passed to Begin must return true for these blocks.
	Drop(from, to uint64)
	// Resize must be called before anyone sees a new size.
	Resize(sizeBytes int64)
	// End is called when the attachment is over, or before it is closed. If this gateway detached the volume
	// itself, the blocks stay cached for the next attachment (K3). Further calls do nothing.
	End(detached bool)

	// Read is like Backend.Read. It reads from the Backend on a miss.
	Read(ctx context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error))
	// ReadMemory is like block.Device.ReadMemory. The caller has checked the bounds.
	ReadMemory(off int64, n int) (block.Lent, bool)
	// Prefetch reads the n bytes at off into the cache, as far as there is room.
	Prefetch(ctx context.Context, off, n int64, done func(error))
	// Forget drops all cached blocks of the volume.
	Forget()
	// Hits returns how many calls of Read were answered from memory, and how many from an SSD.
	Hits() (memory, ssd uint64)
}

// readBlocks reads blocks that lie within one piece: from the cache, if there is one.
func (v *Volume) readBlocks(ctx context.Context, s blockRange, done func([]payload.Piece, error)) {
	off, count := int64(s.from)*block.Size, int(s.to-s.from)
	if v.cache != nil {
		v.cache.Read(ctx, block.ChunkAt(off), block.IndexAt(off), count, done)
		return
	}
	v.backend.Read(ctx, block.ChunkAt(off), block.IndexAt(off), count, done)
}

// sending records in m that a change is being sent, and drops the blocks of s from the cache. The holder of m must
// call it before it sends a change of these blocks (K1).
func (v *Volume) sending(m *blockClaim, s blockRange) {
	m.sent = true
	if v.cache != nil {
		v.cache.Drop(s.from, s.to)
	}
}
