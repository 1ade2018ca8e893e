package block

import (
	"context"

	"firn.io/firn/internal/payload"
)

// Flags modify one request.
type Flags uint8

const (
	// FUA asks for durability before the answer. Firn acknowledges only durable writes, so it
	// changes nothing (W1).
	FUA Flags = 1 << iota
	// NoHole asks WriteZeroes to keep space allocated. Firn may ignore it, because the blocks read
	// as zero either way.
	NoHole
	// FastZero makes WriteZeroes fail with Unsupported unless it is faster than writing zeros.
	FastZero
)

// Geometry is what clients see of a device.
type Geometry struct {
	Name string
	ID   VolumeID
	// SizeBytes is a multiple of LogicalBlockBytes.
	SizeBytes int64
	// LogicalBlockBytes is the SCSI addressing unit, 512 or 4096. It is only advice: a Device
	// accepts any byte range.
	LogicalBlockBytes int
	// PreferredBytes is the smallest block size that needs no read-modify-write.
	PreferredBytes int
	// MaxBytes bounds one read or write.
	MaxBytes int
	// ReadOnly devices refuse every change with kind ReadOnly.
	ReadOnly bool
	// Limits are known only for a volume that is attached.
	Limits Limits
}

// ExtentState is the state of a byte range. The zero value is Data.
type ExtentState uint8

const (
	// Data is allocated.
	Data ExtentState = iota
	// Hole is not allocated and reads as zero.
	Hole
	// Zero is known to read as zero, because it was zeroed or discarded.
	Zero
)

// Extent is a run of bytes in one state.
type Extent struct {
	Bytes int64
	State ExtentState
}

// Device is a block device, the one interface between the frontends and storage. It has no optional methods,
// because a wrapper could forget to forward them. Offsets and lengths are in bytes and need no alignment.
//
// All methods may be called concurrently. Requests that overlap and are in flight together take
// effect in any order, block by block. A request sees the effect of every request answered before
// it started.
//
// Every method can fail with these kinds: OutOfRange beyond the size, Fenced when a newer
// attachment took the volume, Canceled when ctx ended first (the operation may still take effect),
// and Corrupt when no good copy of a block was found. While no answer is available, methods wait
// until there is one or ctx ends.
type Device interface {
	// Geometry returns the current geometry. It changes when the volume is resized.
	Geometry() Geometry

	// ReadAt fills p with the bytes at off. On error the content of p is undefined. The device does
	// not use p after ReadAt returns.
	ReadAt(ctx context.Context, p []byte, off int64) error

	// WriteAt writes p at off. When it returns nil, the bytes are durable on a majority of their
	// replicas (W1). On error each block holds either its old or its new bytes. The device does not
	// use p after WriteAt returns. It can also fail with the kinds ReadOnly and NoSpace.
	WriteAt(ctx context.Context, p []byte, off int64, f Flags) error

	// WriteBuf is WriteAt for the bytes of b, without a copy. It takes over the caller's reference to
	// b. The bytes must not change any more, not even after WriteBuf has returned.
	WriteBuf(ctx context.Context, b *payload.Buf, off int64, f Flags) error

	// Settle returns when every earlier change of the n bytes at off has either taken effect or never
	// will. That includes changes whose outcome is unknown because their caller gave up.
	Settle(ctx context.Context, off, n int64) error

	// Flush returns when every write answered before the call is durable.
	Flush(ctx context.Context) error

	// Trim discards the bytes in [off, off+n). They durably read as zero from then on. n may cover
	// the whole device.
	Trim(ctx context.Context, off, n int64, f Flags) error

	// WriteZeroes makes [off, off+n) read as zero, durably.
	WriteZeroes(ctx context.Context, off, n int64, f Flags) error

	// Extents appends to dst the states of the bytes that begin at off. It merges neighbours of the
	// same state, and stops after n bytes or max extents. If n > 0 it appends at least one extent.
	Extents(ctx context.Context, dst []Extent, off, n int64, max int) ([]Extent, error)

	// ReadMemory returns the n bytes at off if current copies of all of them are in memory. It
	// neither blocks nor copies.
	ReadMemory(off int64, n int) (Lent, bool)

	// Prefetch reads [off, off+n) into the cache, if there is one, and returns when it is done. It
	// reads no more than the cache can hold.
	Prefetch(ctx context.Context, off, n int64) error

	// NotifyResize calls f after each change of geometry until stop is called.
	NotifyResize(f func(Geometry)) (stop func())
}

// Lent is memory borrowed from a device until Release.
type Lent interface {
	// Bytes stays unchanged until Release.
	Bytes() []byte
	// Release returns the memory. Calling it twice is a bug.
	Release()
}
