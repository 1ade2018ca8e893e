// Package raftgroup runs all Raft groups of a node on one Loop: proposals, replication, apply,
// current reads and leadership. It is the only importer of the Raft library, and a single-threaded
// core: every call is made on the Loop.
//
// A Host holds the groups. In each turn of the loop, a group with new work sends at most one
// MsgProp to Raft, and processes its Readys once, at the end of the turn. The transport and the
// disk's log batch the resulting messages and writes further.
//
// Payloads travel by reference. A Raft entry's Data is only the encoded wire.Command, some hundred
// bytes. The payload is a payload.Buf, kept beside the entry under its (index, term) and attached
// to messages and log writes. It stays in memory until the entry is durable here, then for as long
// as the node's byte budget allows. It is read back from the log when a lagging follower needs it
// again.
//
// The package declares the interfaces it depends on: Log (one replica's log on its disk), StateMachine
// (the replicated state) and Sender (messages to other nodes).
package raftgroup

import (
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// A new group has no bootstrap entries. Each replica starts as if its log had been truncated at
// this index and term, and as if its state machine had applied everything up to there, with the
// initial Conf.
const (
	InitialIndex = 10
	InitialTerm  = 5
)

// HardState is Raft's persistent state other than the entries. Vote is a replica id of the group, or 0.
type HardState struct {
	Term, Vote, Commit uint64
}

// LogEntry is one entry as the log stores it. The log does not interpret Data. The payload is
// stored beside it, 4 KiB-aligned.
type LogEntry struct {
	Term, Index uint64
	Data        []byte
	Payload     *payload.Buf // nil when the entry has none
}

// EntryID identifies an entry of a group's log: two entries with the same index and term are the
// same entry.
type EntryID struct {
	Index, Term uint64
}

// LogWrite is one atomic write to a replica's log. Fields that are nil or empty are ignored.
type LogWrite struct {
	// Entries are contiguous. If the first has index i, the log first discards all its entries from i
	// on. The log takes its own reference to each payload that it keeps after Append returns.
	Entries   []LogEntry
	HardState *HardState
	// Truncate removes all entries up to and including its index. If the log ends below that index,
	// or has another term there, the whole log is emptied (L6).
	Truncate *EntryID
}

// Log is one replica's log on its disk. All methods except Read are called on the Loop and touch
// only memory.
type Log interface {
	// FirstIndex returns the first index after the truncation. LastIndex returns the newest entry's
	// index, or FirstIndex-1 if the log is empty. Both include appended entries at once, durable or
	// not.
	FirstIndex() uint64
	LastIndex() uint64
	// Durable returns the index up to which entries are durable. Some of those entries may belong to
	// a write that has not completed yet.
	Durable() uint64
	// Term returns the term of entry i, for i in [FirstIndex-1, LastIndex].
	Term(i uint64) (uint64, bool)
	// HardState returns the newest hard state, durable or not. It is called while the replica
	// opens.
	HardState() HardState
	// Append queues w. The log calls done on the Loop once w and all earlier writes are durable, in
	// the order of the calls. An error is final (L8). The caller may reuse w.Entries and *w.HardState
	// once Append returns; the entries' Data do not change.
	Append(w LogWrite, done func(error))
	// Read returns consecutive entries from lo up to, but not including, hi: at least one, and as
	// many as fit in maxBytes of payload and data together. It blocks and is called off the Loop.
	// If payloads is set, each entry carries its payload with its CRCs checked (kind Corrupt), and
	// the caller owns one reference to it.
	Read(lo, hi uint64, maxBytes int, payloads bool) ([]LogEntry, error)
}

// StateMachine is one replica's replicated state. Its methods are deterministic and change memory
// only. Entries arrive in index order, each exactly once; after a restart they resume at
// Applied()+1.
type StateMachine interface {
	// Applied returns the last applied entry.
	Applied() EntryID
	// Conf returns the encoded Conf that ApplyConf, or the group's creation, set last.
	Conf() []byte
	// Apply applies a command. cmd and the CRCs of a payload are valid only during the call; its
	// other slices may be kept. An error halts the replica (S6).
	Apply(id EntryID, cmd *wire.Command) (wire.ApplyResult, error)
	// ApplyEmpty records an entry that has no effect, such as the first entry of a new leader.
	ApplyEmpty(id EntryID)
	// ApplyConf records a membership change: conf is the encoded Conf after it.
	ApplyConf(id EntryID, conf []byte)
}

// Sender sends messages to other nodes.
type Sender interface {
	// Send queues m, and takes ownership of it. It returns false if m will certainly not arrive.
	Send(to block.NodeID, c transport.Class, m transport.Message) bool
}

// GroupConfig configures one replica.
type GroupConfig struct {
	Group   block.GroupID
	Replica block.ReplicaID
	// Disk is the disk that holds Log. Leadership moves away from a disk whose syncs stall.
	Disk  block.DiskID
	Log   Log
	State StateMachine
	// Loop runs the reads of Log: it is the loop of the log's disk. Nil means the host's loop.
	Loop loop.Loop
	// Diverged halts the replica with ErrDiverged as soon as it is open.
	Diverged bool
	// Changed, if set, is called after this replica's role, or the leader that it knows of, has
	// changed.
	Changed func(*Group)
	// Behind, if set, is called on a follower that needs entries which the leader's log no longer has. The
	// call repeats every second or two until the follower has caught up. The argument at is the leader's last applied
	// entry; the state may be copied from any replica that has applied at least that far. The callback may
	// ignore the call. Otherwise it closes the group, copies the state from another replica and opens the
	// group again. The log needs no repair: opening empties a log that ends below the applied index (L6).
	Behind func(g *Group, leader block.NodeID, at EntryID)
	// Failed, if set, is called once when the replica halts because its log failed or is damaged,
	// because its state machine refused an entry, or with ErrDiverged. The replica then does nothing
	// more until it is closed.
	Failed func(*Group, error)
}
