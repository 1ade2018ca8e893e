// Package gateway connects the frontends to the cluster.
//
// A Volume presents one attached volume as a block.Device. It checks bounds, does read-modify-write for
// partly written blocks, and splits requests where storage requires it. It never has two writes to
// overlapping blocks in flight (W2), and only a definite answer frees a block (W4). It reads through its
// Cache, and sends changes straight to its Backend. A Gateway holds the open volumes and attaches them on
// demand.
//
// The write path of a Volume is a single-threaded core on the gateway's Loop. The files shell*.go
// hold Gateway and the blocking block.Device. They do as much as possible in the caller's goroutine
// (copies, checksums, limits) and start no goroutine per operation.
package gateway

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// MaxPieceBytes bounds the data of one call to a Backend. A piece never crosses a volume offset that is a
// multiple of MaxPieceBytes, and so never crosses a chunk boundary.
const MaxPieceBytes = block.MaxEntryBytes

// Backend is an attached volume, the storage behind a Volume. All methods and callbacks are called
// on the gateway's Loop. Each done callback is called exactly once, after the method has returned.
//
// Write, Zero and Mark answer only when it is certain that they took effect, or that they never
// will (W4). This may take any length of time. Until then the caller does not change the same
// blocks again. Kinds of errors: Fenced when the attachment is over, OutOfRange, ReadOnly, NoSpace,
// Invalid.
type Backend interface {
	// Geometry returns the volume's geometry as clients should see it now.
	Geometry() block.Geometry
	// Watch sets two callbacks. changed is called when Geometry has changed. ended is called when
	// the attachment is over; from then on every operation fails with the error passed to ended.
	Watch(changed func(), ended func(error))

	// Write stores p, which holds whole blocks, in chunk c, starting at block index at. It takes over the
	// caller's reference to p. crcs has one block.CRC per block. p and crcs must not change until done is
	// called. When ctx has ended, the Backend soon releases p, and the write may or may not take effect. Only
	// done reports a definite result.
	Write(ctx context.Context, c block.Chunk, at block.Index, p *payload.Buf, crcs []uint32, done func(error))
	// Zero zeroes count blocks of chunk c, starting at block index at.
	Zero(c block.Chunk, at block.Index, count int, done func(error))
	// Mark makes the whole chunks [from, to) zero. Its cost does not depend on their number.
	Mark(from, to block.Chunk, done func(error))

	// Read passes count blocks of chunk c to done, in order, with whole blocks in each piece. The
	// slice is valid only until done returns; the caller must release the buffers. Some time after
	// ctx has ended, Read fails with kind Canceled.
	Read(ctx context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error))
	// Map passes the states of the chunks [from, to) to done, as extents that begin at the first byte of chunk
	// from. Adjacent extents with the same state are merged. The answer covers at least the first chunk and
	// never extends beyond the range. The caller owns the slice. ctx works as in Read.
	Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error))

	// Close ends the attachment. Operations in flight fail with kind Canceled. The callback done is called when
	// other gateways can attach the volume.
	Close(done func(error))
}
