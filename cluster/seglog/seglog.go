// Package seglog keeps everything on a disk of a node in one append-only log of recycled segments.
// The log is both the Raft log of all replicas on the disk and the store of their data (rules L,
// docs/internals/format/seglog.md). A payload is written once; garbage collection later moves the blocks that
// are still live.
//
// A Log is a single-threaded core: after Start its methods are called on the Loop, except where
// they say otherwise.
package seglog

import (
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/latency"
	"firn.io/firn/internal/payload"
)

// SegmentID numbers the segments of a disk, from 1. A segment's file is reused, and each use is a
// new generation.
type SegmentID uint32

// Location is the 4 KiB block of a segment where a payload begins. It is local to a disk and never
// compared between replicas.
type Location struct {
	Segment SegmentID
	Block   uint16
}

// ReplicaKey names a replica. It is never reused after the replica is removed.
type ReplicaKey struct {
	Group   block.GroupID
	Replica block.ReplicaID
}

// Compare orders keys by group, then replica.
func (k ReplicaKey) Compare(o ReplicaKey) int {
	switch {
	case k.Group != o.Group:
		if k.Group < o.Group {
			return -1
		}
		return 1
	case k.Replica < o.Replica:
		return -1
	case k.Replica > o.Replica:
		return 1
	}
	return 0
}

// EntryID identifies one entry of a replica's log.
type EntryID struct {
	Index, Term uint64
}

// HardState is Raft's persistent state other than the entries.
type HardState struct {
	Term, Vote, Commit uint64
}

// Limits on what is written.
const (
	// MaxDataBytes bounds Entry.Data.
	MaxDataBytes = 256 << 10
	// MaxReplicas bounds the replicas of a disk, since a state table must hold them all.
	MaxReplicas = 2000
	// MaxSegmentBytes is the largest segment that a Location can address.
	MaxSegmentBytes = 256 << 20
	// DefaultSegmentBytes is the usual size of a segment.
	DefaultSegmentBytes = 64 << 20
)

// Entry is one entry of a Raft log.
type Entry struct {
	Term, Index uint64
	// Data is at most MaxDataBytes. The log does not interpret it.
	Data []byte
	// Payload is stored beside Data, 4 KiB-aligned, or nil. It has at most block.MaxEntryBytes.
	Payload *payload.Buf
}

// Write is one write to a replica's log. It is atomic if its entries fit one batch. Otherwise a
// crash may leave only a prefix of the entries, without the rest of the Write. Fields that are nil or
// empty are ignored.
type Write struct {
	// Entries are contiguous. If the first has index i, the log first discards all its entries from
	// i on. i is at most LastIndex+1.
	Entries []Entry
	// HardState is durable no earlier than Entries (L5).
	HardState *HardState
	// Truncate removes all entries up to and including its index, before Entries are appended. If
	// the log ends below that index, or has another term there, the whole log is emptied (L6). The
	// caller never truncates above the durably applied index (L7).
	Truncate *EntryID
}

// Record describes a run of blocks that the index points at. A Move carries it beside the payload.
type Record struct {
	Key        ReplicaKey
	Volume     block.VolumeID
	Chunk      block.Chunk
	Block      block.Index
	Generation block.Generation
	Written    block.Version
	CRCs       []uint32 // one per block
}

// Move reports that collection has durably copied a record's blocks from From to To.
type Move struct {
	Record
	From, To Location
}

// Owner is the index that points into the log. Its methods are called on the Loop and touch only
// memory.
type Owner interface {
	// LiveBlocks counts the blocks of a segment that the index may point at: those referenced by
	// the last durable checkpoints, by memory or by a frozen delta. A segment with 0 may be
	// overwritten at once.
	LiveBlocks(seg SegmentID) int
	// LiveTotal returns the sum of LiveBlocks over all segments.
	LiveTotal() int64
	// Live reports whether the index may point at block b of a segment.
	Live(seg SegmentID, b uint16) bool
	// Describe decodes the data of an entry with a payload and returns records for the payload's blocks, in
	// order. It returns nil if it does not recognise the data. The CRCs are owned by the index.
	Describe(key ReplicaKey, id EntryID, data []byte) []Record
	// Find lists the runs of blocks that the index points at in a segment whose headers cannot be
	// read. From is the location of each run. Find may take long, and may miss runs that are newer
	// than the last checkpoint. The callback done is always called, later, on the Loop.
	Find(seg SegmentID, done func([]Move))
	// ApplyMoves points the index at To wherever it still points at From (compare-and-set). A copy
	// that no longer matches is garbage. ApplyMoves never fails: the owner keeps any work that it
	// has to defer.
	ApplyMoves(moves []Move)
	// NeedSpace reports that segments are short and that a checkpoint or a truncation may free
	// some. It may be called often.
	NeedSpace()
	// NeedCheckpoint asks for a checkpoint of all replicas that begins as soon as possible. Unlike NeedSpace, it
	// is routine: the log keeps little room free, and counts on the checkpoint to release emptied segments.
	NeedCheckpoint()
	// Damaged reports that a record's blocks failed their CRC when collection or Scrub read them. They stay in
	// place until the owner has stored good copies (Store) and points at those.
	Damaged(r Record, at Location)
}

// Space describes how a disk is used, in bytes. Totals count whole segments within the capacity.
type Space struct {
	TotalBytes   int64 // capacity
	FileBytes    int64 // allocated from the file system
	LiveBytes    int64 // referenced by the index
	CopiedBytes  int64 // of LiveBytes: the old places of survivors, which the next checkpoint releases
	ClaimedBytes int64 // payload of entries above the truncation; overlaps LiveBytes
	// HeldBytes is the space that collection cannot free: whole segments that have claims, and the
	// live blocks of the others.
	HeldBytes   int64
	FreeBytes   int64 // segments that are free or could still be created
	ReusedBytes int64 // segments freed since open
	Pins        int   // held pins
	Corrupt     int   // segments with unreadable headers
	// Refused means that the file system had no room when the log last tried to create a segment.
	// The log keeps trying.
	Refused bool
}

// Stats counts events since open.
type Stats struct {
	Batches, BatchBlocks  uint64
	Entries, PayloadBytes uint64
	Moves, MoveBlocks     uint64
	ZeroedBytes           uint64
	Rewritten             uint64 // freed segments that had rotten headers
	Stalls                uint64 // times that a write had to wait for a free segment
	// Latency is how long batches took to become durable, without their time in the queue.
	Latency latency.Histogram
}

// Damage names a replica whose log cannot be trusted (L4). It must never vote again under this id.
type Damage struct {
	Key    ReplicaKey
	Reason string
}
