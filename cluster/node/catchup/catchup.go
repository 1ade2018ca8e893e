// Package catchup fills a replica from the state of another replica. This is needed when the replica is
// new, or lacks entries that its group's log no longer holds (C3). The Sender pins a view of its
// replica. The Receiver compares chunk tables with that view, and asks for the blocks that differ. The
// Receiver drives the copy, so a Sender may close a view at any time: the Receiver keeps its progress,
// and continues with another view.
//
// Both are single-threaded cores on the node's loop. They see the node only through Node, Replica and
// Disk, whose callbacks run on that loop.
package catchup

import (
	"log/slog"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Config holds the settings and dependencies of a Sender or Receiver.
type Config struct {
	Node     Node
	Loop     loop.Loop
	Counters *CopyCounters
	// BytesPerSecond limits the data that a Sender sends. 0 means no limit.
	BytesPerSecond int64
	// LeastShare is the fraction of the time that copies take even on a busy disk.
	LeastShare float64
	// Maintenance is the interval at which a waiting copy checks whether it can continue.
	Maintenance time.Duration
}

// CopyCounters holds totals.
type CopyCounters struct {
	// Copies counts the copies that were started to fill a replica here, CopiesDone those that were
	// completed, and CopyFailures the attempts that stopped early. CopyViews counts the views that
	// other nodes opened here. CopyBytesIn and CopyBytesOut count only block data.
	Copies, CopiesDone, CopyFailures, CopyViews, CopyBytesIn, CopyBytesOut uint64
	// CopyCorrupt counts data that could not be read, or failed their checksums.
	CopyCorrupt uint64
}

// Node is the interface through which copies use their node.
type Node interface {
	// Replica returns the group's replica that may open on this node, or nil.
	Replica(block.GroupID) Replica
	// Peer returns the connection to another node, or nil if its address is unknown.
	Peer(block.NodeID) transport.Peer
	// NodeErr returns a function for a disk's loop that calls done on the node's loop.
	NodeErr(done func(error)) func(error)
}

// Replica is the interface through which copies use a replica.
type Replica interface {
	Key() seglog.ReplicaKey
	State() *index.Replica
	Disk() Disk
	Logger() *slog.Logger

	// Group returns nil while the replica is closed.
	Group() *raftgroup.Group
	// Others returns the nodes of the group's other members. If first is not 0, it comes first.
	Others(first block.NodeID) []block.NodeID
	// Balancing reports whether the replica with that id joins the group only to even out the disks.
	Balancing(block.ReplicaID) bool
	// Close takes the replica out of its group, and Open brings it back.
	Close()
	Open()
	// Filled tells the replica that its state has been replaced and is durable.
	Filled()
	// Checkpoint makes the replica's state durable. The disk must be idle.
	Checkpoint(done func(error))
	// Suspect requests the repair of blocks that could not be read.
	Suspect(index.Query)
}

// Disk is the interface through which copies use a replica's disk.
type Disk interface {
	Log() *seglog.Log
	Failed() bool
	Hangs() bool
	ClientLoad() *pace.Load
	// Load runs the function read off the loop, where it may block on the disk. After read returns, Load calls
	// done on the loop.
	Load(read, done func())
	// Background runs a job of the index. If done gets an error, the disk has been taken out of use.
	Background(job *index.Job, done func(error))
	// WhenIdle runs fn once no checkpoint or other chain of jobs is running.
	WhenIdle(fn func())
	// Flush makes the index durable. The disk must be idle.
	Flush(done func(error))
	// SpaceForCopy reports whether the disk accepts more data. NeedSpace asks it to free space.
	SpaceForCopy() bool
	NeedSpace()
}
