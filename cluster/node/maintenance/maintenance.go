// Package maintenance maintains the blocks on one disk. The Scrubber finds rot, the BlockRepairer
// repairs it from other replicas, and the Defragmenter brings scattered blocks together. They change
// only where a block is on this disk, never a replica's contents. So they need no leader and propose nothing.
//
// All three are single-threaded cores on the node's loop. They see the node only through Disk and Replica.
package maintenance

import (
	"log/slog"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Config holds settings and dependencies, which all disks of a node share.
type Config struct {
	Loop     loop.Loop
	Counters *BlockCounters
	// LagBytes is how many bytes the Raft logs may still claim after a checkpoint. If they claim
	// more, a follower is lagging.
	LagBytes int64

	// The remaining fields are documented in node.Pace.
	QuietOps, DefragPieces           int
	QuietFor, ScrubTime, Maintenance time.Duration
}

// BlockCounters holds totals.
type BlockCounters struct {
	// Defragmented counts scattered blocks that were copied to one place.
	Defragmented uint64
	// Scrubbed counts bytes that were read only to find rot.
	Scrubbed uint64
	// Repaired counts rotten blocks that were replaced with the data of other replicas.
	Repaired uint64
}

// Disk is the interface through which this package uses a disk. Its callbacks run on the node's loop,
// but the callbacks of its Log run on the disk's loop.
type Disk interface {
	Log() *seglog.Log
	Logger() *slog.Logger
	// Replicas returns the replicas that may open on the disk, in the order of their groups.
	Replicas() []Replica
	// Replica returns a group's replica on this disk, or nil.
	Replica(block.GroupID) Replica
	// Ended reports whether the disk has failed or the node is stopping.
	Ended() bool
	// Work runs blocking work, and then calls done. The disk stays open until done has run.
	Work(class loop.Class, work, done func())
	// OnNodeLoop runs fn on the node's loop.
	OnNodeLoop(fn func())

	// ClientOps returns the number of client writes and reads so far.
	ClientOps() uint64
	ClientLoad() *pace.Load
	// Idle reports whether the disk is in use neither by a checkpoint nor by the copying of a replica.
	Idle() bool
	// CheckpointAll checkpoints all replicas. The disk must be idle.
	CheckpointAll(done func(error))
	// FreeSpace returns how many bytes data and logs may fill.
	FreeSpace() int64
	// Spare reports whether the disk can take the given number of additional bytes without slowing clients or
	// making data cold early.
	Spare(bytes int64) bool

	// SaveScrub stores what Scrubber.Restore gets after a restart.
	SaveScrub(r ScrubRecord, done func(error))
	// Date returns the seconds since 1970, for people to read.
	Date() int64

	// SpaceForCopy reports whether the disk accepts data from other replicas.
	SpaceForCopy() bool
	// Call gives a request its id and sends it to a node. The answer goes to BlockRepairer.OnResponse.
	Call(to block.NodeID, q *wire.Request) (sent bool)
	// ApplyMoves tells the index that blocks have new places. It is called on the disk's loop.
	ApplyMoves([]seglog.Move)
}

// Replica is the interface through which this package uses a replica.
type Replica interface {
	Key() seglog.ReplicaKey
	State() *index.Replica
	// IsOpen reports whether the replica takes part in its group.
	IsOpen() bool
	// Opening reports whether the replica is replaying its log, after which it is open or halted.
	Opening() bool
	// Others returns the nodes of the group's other members. If first is not 0, it comes first.
	Others(first block.NodeID) []block.NodeID
	// Layout returns the newest layout version of a volume that the group knows.
	Layout(block.VolumeID) block.LayoutVersion
	// Dropped reports whether a query is for a snapshot that was removed.
	Dropped(*index.Query) bool
}
