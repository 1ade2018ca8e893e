// Package nbd serves block storage over the NBD protocol: the fixed newstyle handshake, TLS, simple
// and structured replies, extended headers and metadata contexts. It works over TCP and Unix
// sockets. The specification is doc/proto.md of github.com/NetworkBlockDevice/nbd.
//
// A [Server] gets its exports from an [Exports]. A client "enters" an export when it selects the export for I/O,
// with NBD_OPT_GO or NBD_OPT_EXPORT_NAME. The server then opens the export, and closes it when the client's
// connection ends. A [Backend] holds the data of an export. It may implement optional interfaces, each of which
// switches on one feature of the protocol.
//
// Package nbd/device turns Firn's own devices into Backends; nbd/backend has Backends that store their
// data in memory or in a file. Package nbd/server serves a single connection.
//
// Memory use has a limit, whatever clients send: see [Options].
package nbd

import (
	"context"
	"io"

	"firn.io/firn/nbd/wire"
)

// Backend is the data of an export. All methods may be called concurrently. ReadAt and WriteAt
// follow package io; neither keeps its buffer. Sync returns once every write that was answered
// before the call is durable.
//
// If an error is or wraps a [wire.Errno] or a syscall.Errno, the client gets that number. Firn's
// error kinds are translated by the table in errors.go. Any other error becomes EIO.
type Backend interface {
	io.ReaderAt
	io.WriterAt
	// Size returns the size in bytes, which may change. The server asks again when a request lies
	// beyond the size it knows. After a shrink, the Backend itself must refuse requests beyond the
	// new end.
	Size() (int64, error)
	Sync() error
}

// Flags modify a write, a trim or a write-zeroes.
type Flags uint8

const (
	// FUA asks for durability before the call returns.
	FUA Flags = 1 << iota
	// NoHole asks WriteZeroes to keep the space allocated.
	NoHole
	// FastZero asks WriteZeroes to fail at once with wire.ENOTSUP unless it is faster than writing
	// zeros.
	FastZero
)

// ContextBackend is a Backend whose calls end early when the client's connection has ended. The
// server prefers these methods to ReadAt, WriteAt and Sync, and passes FUA on to WriteContext
// instead of calling Sync.
type ContextBackend interface {
	// ReadContext fills p with the bytes at off.
	ReadContext(ctx context.Context, p []byte, off int64) error
	// WriteContext writes p at off. It does not keep p.
	WriteContext(ctx context.Context, p []byte, off int64, f Flags) error
	// FlushContext returns once every write that was answered before the call is durable.
	FlushContext(ctx context.Context) error
}

// Trimmer is a Backend that can discard data. Without it the server does not offer NBD_CMD_TRIM.
type Trimmer interface {
	Trim(ctx context.Context, off, n int64, f Flags) error
}

// Zeroer is a Backend that can zero a range without receiving the zeros. Without it the server
// writes zeros, and does not offer FastZero.
type Zeroer interface {
	WriteZeroes(ctx context.Context, off, n int64, f Flags) error
}

// Cacher is a Backend that can read ahead into its cache. Without it the server does not offer
// NBD_CMD_CACHE.
type Cacher interface {
	Cache(ctx context.Context, off, n int64) error
}

// Extent is a run of bytes in one state.
type Extent struct {
	Bytes int64
	// Hole means that the bytes are not allocated.
	Hole bool
	// Zero means that the bytes read as zero.
	Zero bool
}

// Mapper is a Backend that knows which bytes are allocated. Without it the server does not offer
// the metadata context base:allocation.
type Mapper interface {
	// Extents appends to dst the extents that begin at off, at least one. It stops when they cover
	// n bytes or when it has appended max of them.
	Extents(ctx context.Context, dst []Extent, off, n int64, max int) ([]Extent, error)
}

// Loan is memory that belongs to a Lender. The server may read it until it calls Release.
type Loan interface {
	// Bytes returns the memory. It does not change before Release.
	Bytes() []byte
	// Release gives the memory back. The server calls it exactly once.
	Release()
}

// Lender is a Backend that can answer some reads from memory at once. The server answers those in
// the goroutine that reads the connection.
type Lender interface {
	// Lend returns the n bytes at off if memory holds current data for all of them. It must never
	// block on anything slower than a mutex. The server splits reads of up to 1 MiB at multiples of
	// 64 KiB and calls Lend for each part. It does not call Lend for larger reads.
	Lend(off int64, n int) (Loan, bool)
}

// Info describes an export. The server answers NBD_OPT_INFO and NBD_OPT_GO from it.
type Info struct {
	// Name is the export's own name. It is reported to a client that asked for the default export ("").
	Name string
	// ID identifies the export even if it is renamed. It is meant for the match function of
	// Server.Disconnect; clients never see it. It may be empty.
	ID          string
	Description string
	// Bytes is the size.
	Bytes int64
	// ReadOnly makes the server refuse every change with EPERM.
	ReadOnly bool
	// Restricted tells `firn attach` that ReadOnly is set only because the client lacks a right.
	Restricted bool
	// CutOff means that this server cannot reach the export's storage. It then refuses NBD_OPT_INFO, which makes
	// `firn attach` look for another server. Clients can still enter the export.
	CutOff bool
	// MultiConn promises that a flush on one connection covers the writes answered on all
	// connections, and that every connection sees those writes.
	MultiConn bool
	// MinBlock and PreferredBlock are block sizes to advertise to clients, in bytes. Both must be powers of two.
	// 0 means 1 for MinBlock and 4096 for PreferredBlock. The server itself accepts any alignment.
	MinBlock, PreferredBlock int
	// MaxBlock is the longest request that clients should send, in bytes. It must be a power of two. 0
	// means 32 MiB, which is also the maximum.
	MaxBlock int
	// MaxPiece is the most bytes that one call of the Backend reads or writes, at least 4096. The server picks the
	// largest of 4, 16, 64, 256 KiB and 1 MiB that does not exceed MaxPiece, and splits requests at multiples of
	// that size. 0 means that the Backend has no limit of its own.
	MaxPiece int
	// Offers are the optional commands. [OffersOf] returns those of a Backend.
	Offers Offers
	// Tenure identifies the period in which the client may use the export. A client that reconnects
	// sends it back as [Client.Host].Tenure. Others names the other hosts that use the export. Only
	// Exports.Open sets these two fields, and only `firn attach` asks for them.
	Tenure uint64
	Others string
	// Complete means that Exports.List filled in every field. If a client lists the exports and then asks
	// about each one, the server answers from the list, without calling Exports.Info.
	Complete bool
}

// Offers is the set of optional commands that an export supports.
type Offers uint8

const (
	OfferTrim Offers = 1 << iota
	OfferZeroes
	OfferFastZero
	OfferCache
	OfferMap
)

// OffersOf returns the optional commands that the server can offer for b.
func OffersOf(b Backend) Offers {
	offers := OfferZeroes
	if _, ok := b.(Trimmer); ok {
		offers |= OfferTrim
	}
	if _, ok := b.(Zeroer); ok {
		offers |= OfferFastZero
	}
	if _, ok := b.(Cacher); ok {
		offers |= OfferCache
	}
	if _, ok := b.(Mapper); ok {
		offers |= OfferMap
	}
	return offers
}

// Export is an export that has been opened for one connection.
type Export struct {
	// Info describes the export at the time of Open.
	Info    Info
	Backend Backend
	// Close, if not nil, is called once: after the connection's last request has ended, and before
	// its socket is closed.
	Close func()
	// Disconnected, if not nil, is called before Close if the client has disconnected properly.
	Disconnected func()
}

// Exports is the set of exports of a server. All methods may be called concurrently. Their ctx ends
// when the server closes, or after [Options.HandshakeTimeout] (List, Info) or [Options.OpenTimeout]
// (Open).
//
// An error that is fs.ErrNotExist, or of Firn's kind "not found", makes the server answer that
// there is no such export. With any other error it refuses the client. The client receives the
// error's text.
type Exports interface {
	// List returns the exports for NBD_OPT_LIST. Only Name and Description are required. If List fills in
	// all other fields too, it should set Info.Complete.
	List(ctx context.Context) ([]Info, error)
	// Info describes the export that Open would return, without opening it. The name "" means the default export.
	Info(ctx context.Context, name string) (Info, error)
	// Open opens the named export for one connection. In Firn this attaches the volume.
	Open(ctx context.Context, name string) (*Export, error)
}

// Errno is an error number of the protocol. A Backend may return one.
type Errno = wire.Errno

// The error numbers of the protocol.
const (
	EPERM     = wire.EPERM
	EIO       = wire.EIO
	ENOMEM    = wire.ENOMEM
	EINVAL    = wire.EINVAL
	ENOSPC    = wire.ENOSPC
	EOVERFLOW = wire.EOVERFLOW
	ENOTSUP   = wire.ENOTSUP
	ESHUTDOWN = wire.ESHUTDOWN
)
