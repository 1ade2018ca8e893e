// Package block is Firn's vocabulary: identifiers, sizes, positions, versions, the closed set of error kinds, and
// the Device that frontends serve. It imports only the standard library and package payload, and every other
// package may import it.
package block

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
)

// Sizes that the on-disk formats depend on. They never change after deployment.
const (
	// Size is the unit of checksum and of the index, in bytes.
	Size = 4096
	// ChunkBytes is the unit of placement, versioning, heat and tiering.
	ChunkBytes = 4 << 20
	// BlocksPerChunk is the number of blocks in a chunk.
	BlocksPerChunk = ChunkBytes / Size
	// SpanBytes is the part of a volume that shares one list of groups.
	SpanBytes = 1 << 40
	// ChunksPerSpan is the number of chunks in a span.
	ChunksPerSpan = SpanBytes / ChunkBytes
	// MaxEntryBytes bounds the payload of one Raft entry, and therefore of one write.
	MaxEntryBytes = 1 << 20
	// MaxExtentBlocks bounds an extent record of the index (64 KiB).
	MaxExtentBlocks = 16
	// MaxVolumeBytes bounds a volume. It is the most that 31-bit chunk numbers can address.
	MaxVolumeBytes = 8 << 50
)

// ID types. UUIDs are random (version 4). Numbers come from counters that never go back.
type (
	// ClusterID names a cluster; it is in every segment header and envelope.
	ClusterID [16]byte
	// VolumeID names a volume for its whole life. Names can change; this cannot.
	VolumeID [16]byte
	// DiskID names a disk. A wiped disk gets a new one.
	DiskID [16]byte
	// StoreID names a cluster's object store. The first node that uses the store generates it.
	StoreID [16]byte
	// NodeID names a storage node, in 1..2^31. The operator chooses it (`--id`).
	NodeID uint32
	// GroupID names a Raft group.
	GroupID uint64
	// ReplicaID names one replica of a group. It is unique within the group, never reused, and
	// serves as the Raft node id.
	ReplicaID uint64
)

// NewUUID returns a random version 4 UUID. Simulated code derives its identifiers from its seed
// instead.
func NewUUID() [16]byte {
	var u [16]byte
	// crypto/rand.Read never returns an error: it ends the process instead.
	rand.Read(u[:])
	return MarkUUID(u)
}

// MarkUUID sets the version and variant bits of 16 random bytes.
func MarkUUID(u [16]byte) [16]byte {
	u[6] = u[6]&0x0f | 0x40
	u[8] = u[8]&0x3f | 0x80
	return u
}

// FormatUUID returns u in 8-4-4-4-12 form.
func FormatUUID(u [16]byte) string {
	h := hex.EncodeToString(u[:])
	return h[:8] + "-" + h[8:12] + "-" + h[12:16] + "-" + h[16:20] + "-" + h[20:]
}

// ParseUUID parses the 8-4-4-4-12 form.
func ParseUUID(s string) (u [16]byte, err error) {
	if len(s) != 36 || s[8] != '-' || s[13] != '-' || s[18] != '-' || s[23] != '-' {
		return u, fmt.Errorf("%q is not a UUID", s)
	}
	if _, err := hex.Decode(u[:], []byte(s[:8]+s[9:13]+s[14:18]+s[19:23]+s[24:])); err != nil {
		return u, fmt.Errorf("%q is not a UUID", s)
	}
	return u, nil
}

func (id ClusterID) String() string { return FormatUUID(id) }
func (id VolumeID) String() string  { return FormatUUID(id) }
func (id DiskID) String() string    { return FormatUUID(id) }
func (id StoreID) String() string   { return FormatUUID(id) }

// MarshalText returns the 8-4-4-4-12 form. JSON uses it too.
func (id ClusterID) MarshalText() ([]byte, error) { return []byte(FormatUUID(id)), nil }

// MarshalText returns the 8-4-4-4-12 form. JSON uses it too.
func (id VolumeID) MarshalText() ([]byte, error) { return []byte(FormatUUID(id)), nil }

// MarshalText returns the 8-4-4-4-12 form. JSON uses it too.
func (id DiskID) MarshalText() ([]byte, error) { return []byte(FormatUUID(id)), nil }

// MarshalText returns the 8-4-4-4-12 form. JSON uses it too.
func (id StoreID) MarshalText() ([]byte, error) { return []byte(FormatUUID(id)), nil }

// UnmarshalText parses the 8-4-4-4-12 form.
func (id *ClusterID) UnmarshalText(b []byte) error { return unmarshalUUID((*[16]byte)(id), b) }

// UnmarshalText parses the 8-4-4-4-12 form.
func (id *VolumeID) UnmarshalText(b []byte) error { return unmarshalUUID((*[16]byte)(id), b) }

// UnmarshalText parses the 8-4-4-4-12 form.
func (id *DiskID) UnmarshalText(b []byte) error { return unmarshalUUID((*[16]byte)(id), b) }

// UnmarshalText parses the 8-4-4-4-12 form.
func (id *StoreID) UnmarshalText(b []byte) error { return unmarshalUUID((*[16]byte)(id), b) }

func unmarshalUUID(id *[16]byte, b []byte) (err error) {
	*id, err = ParseUUID(string(b))
	return err
}

// IsZero reports whether the id is unset.
func (id ClusterID) IsZero() bool { return id == ClusterID{} }

// IsZero reports whether the id is unset.
func (id VolumeID) IsZero() bool { return id == VolumeID{} }

// IsZero reports whether the id is unset.
func (id DiskID) IsZero() bool { return id == DiskID{} }

// Positions in a volume. Distinct types keep chunk, block and span numbers from being mixed up.
type (
	// Chunk is the number of a chunk within its volume.
	Chunk uint32
	// Index is the number of a block within its chunk, 0..1023.
	Index uint16
	// Span is the number of a span within its volume.
	Span uint32
)

// ChunkAt returns the chunk that holds the byte at off (>= 0).
func ChunkAt(off int64) Chunk { return Chunk(off / ChunkBytes) }

// IndexAt returns the block of its chunk that holds the byte at off (>= 0).
func IndexAt(off int64) Index { return Index(off % ChunkBytes / Size) }

// Offset returns the byte offset of block i of chunk c in its volume.
func Offset(c Chunk, i Index) int64 { return int64(c)*ChunkBytes + int64(i)*Size }

// Span returns the span that holds the chunk.
func (c Chunk) Span() Span { return Span(c / ChunksPerSpan) }

// Numbers used by the consistency rules.
type (
	// Epoch counts the attachments of a volume (the F rules in docs/internals/rules.md).
	Epoch uint64
	// Nonce distinguishes two attachments that got the same epoch from a restored etcd.
	Nonce uint64
	// Generation rises with each snapshot. Every write carries one.
	Generation uint32
	// OpSeq numbers the entries of one (volume, group, epoch), from 1 (W3).
	OpSeq uint64
	// LayoutVersion counts changes of a volume's spans (docs/internals/decisions/0007).
	LayoutVersion uint64
	// SettingsCounter rises with each change of a volume's size or policy (F2).
	SettingsCounter uint64
	// KeyID names the key that encrypts a payload; 0 means none.
	KeyID uint32
)

// GenerationLatest makes a read return the newest generation.
const GenerationLatest Generation = math.MaxUint32

// Version combines an era (16 bits) and a Raft index (48 bits). It orders everything that happens
// to a chunk. It never goes backwards. The era never changes yet. Higher eras are reserved for operations that
// restart the Raft index, such as an unsafe recovery.
type Version uint64

// MaxRaftIndex is the highest Raft index that fits in a Version.
const MaxRaftIndex = 1<<48 - 1

// MakeVersion combines an era and a Raft index. It panics if the index is above MaxRaftIndex: no
// group can reach 2^48 entries, so that is a bug.
func MakeVersion(era uint16, index uint64) Version {
	if index > MaxRaftIndex {
		panic("block: Raft index does not fit a version")
	}
	return Version(uint64(era)<<48 | index)
}

// Era returns the upper 16 bits.
func (v Version) Era() uint16 { return uint16(v >> 48) }

// RaftIndex returns the lower 48 bits.
func (v Version) RaftIndex() uint64 { return uint64(v) & MaxRaftIndex }

func (v Version) String() string { return fmt.Sprintf("%d.%d", v.Era(), v.RaftIndex()) }

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// CRC returns the CRC32C of p. The gateway computes it once per block, and it is checked wherever
// those bytes are stored or served.
func CRC(p []byte) uint32 { return crc32.Checksum(p, castagnoli) }

// UpdateCRC extends crc with p.
func UpdateCRC(crc uint32, p []byte) uint32 { return crc32.Update(crc, castagnoli, p) }

// FirstBadCRC returns the first block of p whose CRC32C differs from the one in crcs, or -1. A
// block without a checksum is bad, and so is a checksum without a block.
func FirstBadCRC(crcs []uint32, p []byte) int {
	for i, want := range crcs {
		if len(p) < Size || CRC(p[:Size]) != want {
			return i
		}
		p = p[Size:]
	}
	if len(p) > 0 {
		return len(crcs)
	}
	return -1
}

// AppendCRCs appends the CRC of each block of p to dst. The length of p is a multiple of Size.
func AppendCRCs(dst []uint32, p []byte) []uint32 {
	for ; len(p) >= Size; p = p[Size:] {
		dst = append(dst, CRC(p[:Size]))
	}
	return dst
}

// Kind classifies errors. The set is closed, and each protocol translates it in one table: NBD
// errno, SCSI sense, gRPC status, exit code. The order is frozen, because kinds are sent over the
// network.
type Kind uint8

const (
	// Internal is a bug in Firn, or an error without a kind.
	Internal Kind = iota
	// NotFound: the named object does not exist.
	NotFound
	// Exists: the named object already exists.
	Exists
	// Invalid: the request can never succeed as it stands.
	Invalid
	// OutOfRange: the I/O goes beyond the end of the volume.
	OutOfRange
	// ReadOnly: the request would change a read-only volume.
	ReadOnly
	// NoSpace: the disks are too full for new data. Reads and trims still work.
	NoSpace
	// Busy: another owner, client or process holds the object.
	Busy
	// Fenced: a newer attachment took the volume. This one is over.
	Fenced
	// Unavailable: there is no answer now. A later try may succeed.
	Unavailable
	// Corrupt: the bytes fail their checksum and no good copy was found.
	Corrupt
	// Canceled: the caller gave up.
	Canceled
	// Unsupported: this build or disk format does not know the request.
	Unsupported
	// Denied: the caller has no permission.
	Denied
	numKinds
)

var kindNames = [numKinds]string{"internal error", "not found", "already exists", "invalid", "out of range",
	"read only", "no space", "busy", "fenced", "unavailable", "corrupt", "canceled", "not supported", "denied"}

func (k Kind) String() string {
	if k < numKinds {
		return kindNames[k]
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// Error makes a Kind usable as a target of errors.Is, as in errors.Is(err, block.NoSpace).
func (k Kind) Error() string { return k.String() }

// Error is an error with a kind. Text says what was attempted, why it failed and, where a person
// can act, what to do next.
type Error struct {
	Kind  Kind
	Text  string
	Cause error
}

func (e *Error) Error() string {
	if e.Cause == nil {
		return e.Text
	}
	return e.Text + ": " + e.Cause.Error()
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Cause }

// Is reports whether target is the error's kind.
func (e *Error) Is(target error) bool {
	k, ok := target.(Kind)
	return ok && k == e.Kind
}

// Errorf returns an error of kind k. Use Wrap to include a cause.
func Errorf(k Kind, format string, args ...any) error {
	return &Error{Kind: k, Text: fmt.Sprintf(format, args...)}
}

// Wrap returns an error of kind k with err as its cause. The formatted text comes before err's.
func Wrap(k Kind, err error, format string, args ...any) error {
	return &Error{Kind: k, Text: fmt.Sprintf(format, args...), Cause: err}
}

// KindOf returns the kind of the outermost error in the chain that has one, or Internal.
// KindOf(nil) panics.
func KindOf(err error) Kind {
	if err == nil {
		panic("block: kind of nil")
	}
	var e *Error
	if errors.As(err, &e) {
		return e.Kind
	}
	var k Kind
	if errors.As(err, &k) {
		return k
	}
	return Internal
}
