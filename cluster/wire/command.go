// Package wire defines the messages of the cluster: the envelope of a replicated command
// (Entry.Data of a Raft entry), and the requests and responses between gateways and nodes.
//
// It consists of pure codecs for little-endian bytes. Decoders never panic, and never allocate
// memory for a length that they have not checked. docs/internals/protocol/cluster.md shows the byte layouts.
package wire

import (
	"firn.io/firn/internal/block"
)

// CommandType determines what apply does. The values are part of the log format. A replica that
// encounters an unknown type halts with a message (S6).
type CommandType uint8

const (
	// CmdWrite stores the payload at (Chunk, Block): 1 to 256 blocks of one chunk.
	CmdWrite CommandType = 1
	// CmdZero writes zero extents, so that Count blocks from (Chunk, Block) read as zero. It has no payload.
	CmdZero CommandType = 2
	// CmdMark writes a range marker: all blocks of the chunks [Chunk, ToChunk) that this group
	// holds read as zero (S3). Trim, write-zeroes and shrink use it.
	CmdMark CommandType = 3
	// CmdFence starts an attachment (F2). It carries Size, Settings and VolumeValue.
	CmdFence CommandType = 4
	// CmdDelete turns the volume's record into a tombstone and puts a range marker over all of its
	// chunks.
	CmdDelete CommandType = 5
	// CmdResize sets Size, if the command's Settings counter is higher than that of the volume's
	// record. It carries VolumeValue, like CmdFence.
	CmdResize CommandType = 6
	// CmdFeature raises the group's feature level to Feature.
	CmdFeature CommandType = 7
	// CmdCold points the blocks of Chunk that Cold lists at a cold object, if the chunk has not
	// changed since Cold.Version (T1). It needs feature level 2.
	CmdCold CommandType = 8
	// CmdForget removes deleted objects from the record of Chunk (T4). It needs feature level 2.
	CmdForget CommandType = 9
	// CmdRecall brings blocks of Chunk back from a cold object. The payload has the blocks that
	// Recall lists. The command takes effect only if the chunk has not changed since Recall.Version
	// (T6). It needs feature level 3.
	CmdRecall CommandType = 10
	// CmdDrop drops the view of the snapshot with that Generation. It is idempotent, and needs feature
	// level 4.
	CmdDrop CommandType = 11
)

// Internal reports whether only a group's leader, and no gateway, may propose commands of this
// type.
func (t CommandType) Internal() bool {
	return t == CmdFeature || t == CmdCold || t == CmdForget || t == CmdRecall
}

// EnvelopeVersion is the version of the command format that this build writes.
const EnvelopeVersion = 1

// Command is the decoded envelope. Type determines which fields are used; the others are zero.
// Apply decides only by these fields and the replicated state.
type Command struct {
	Type    CommandType
	Flags   uint16 // FlagXxx
	Cluster block.ClusterID
	Volume  block.VolumeID

	Epoch      block.Epoch
	Nonce      block.Nonce
	Generation block.Generation
	Layout     block.LayoutVersion

	// OpSeq numbers the operation, so that a retry takes effect only once. The gateway has the answers to all
	// operations below Floor (W3). Fence, Delete and Feature carry OpSeq 0, because they are idempotent.
	OpSeq block.OpSeq
	Floor block.OpSeq

	Chunk   block.Chunk
	ToChunk block.Chunk // for CmdMark: exclusive
	Block   block.Index
	Count   uint16 // blocks

	PayloadBytes uint32 // stored length; Count*4096 for codec 0
	Codec        uint8  // 0 raw
	KeyID        block.KeyID
	CRCs         []uint32 // one per block of the payload

	Size        int64 // CmdFence, CmdResize: bytes
	Settings    block.SettingsCounter
	VolumeValue []byte // the volume's etcd value (S8), at most MaxVolumeValueBytes
	Feature     uint32

	Cold   *ColdCommit // CmdCold
	Recall *Recall     // for CmdRecall; Block is the first block, Count and CRCs are for all of them
	// Objects are the numbers of the objects whose names CmdForget removes.
	Objects []uint32
}

// ColdCommit describes a cold object to the group.
type ColdCommit struct {
	Name    string // 1..255 bytes
	Bytes   uint64 // the object's size
	Version block.Version
	// Frames has one frame for each cell of the chunk that has blocks in Runs.
	Frames []block.ColdFrame
	Runs   []block.ColdRun
	CRCs   []uint32 // one per block of Runs
}

// MaxForgotten bounds the objects of one CmdForget.
const MaxForgotten = 255

// FlagReadOnlyVolume in CmdFence and CmdResize makes apply refuse writes while the volume is set to
// read-only.
const FlagReadOnlyVolume uint16 = 1 << 0

// flagView in CmdCold and CmdRecall means that the blocks are those of the view Generation. It needs
// feature level 5.
const flagView uint16 = 1 << 1

// View returns the view in which the blocks of a CmdCold or CmdRecall were looked up: a snapshot's
// generation, or GenerationLatest for the volume itself.
func (c *Command) View() block.Generation {
	if c.Flags&flagView == 0 {
		return block.GenerationLatest
	}
	return c.Generation
}

// SetView sets what View returns. It must be called on a command that has no view yet.
func (c *Command) SetView(g block.Generation) {
	if g != block.GenerationLatest {
		c.Flags, c.Generation = c.Flags|flagView, g
	}
}

// OpWindow is the size of W3's window: an opSeq must be below its floor + OpWindow.
const OpWindow = 4096

// MaxVolumeValueBytes bounds the copy of a volume's etcd value in a command.
const MaxVolumeValueBytes = 128 << 10

// Outcome is the result of a command at apply. The values are part of the protocol, and are stored
// in W3's window.
type Outcome uint8

const (
	// OutcomeApplied: the command took effect, now or, for a repeated command, earlier.
	OutcomeApplied Outcome = 1
	// OutcomeBelowFloor: opSeq was below the floor, and the command had no effect. This does not end an
	// operation: the gateway raised the floor past this opSeq only after it had the answer.
	OutcomeBelowFloor Outcome = 2
	// OutcomeOldEpoch: the record has a newer epoch, or another nonce for the same epoch. This does
	// not end the operation (W4): the sender is fenced or must fence again.
	OutcomeOldEpoch Outcome = 3
	// OutcomeBeyondWindow: opSeq is at or above the floor + 4096. This does not end the operation.
	OutcomeBeyondWindow Outcome = 4
	// The refusals below end an operation. The window remembers them.
	OutcomeOutOfRange    Outcome = 5 // a block at or beyond the record's size
	OutcomeNoVolume      Outcome = 6 // unknown or a tombstone
	OutcomeOldGeneration Outcome = 7
	OutcomeReadOnly      Outcome = 8
	OutcomeInvalid       Outcome = 9 // an invalid command, which is a bug in the sender
)

// Definite reports whether the outcome ends an operation (W4).
func (o Outcome) Definite() bool {
	switch o {
	case OutcomeApplied, OutcomeOutOfRange, OutcomeNoVolume, OutcomeOldGeneration, OutcomeReadOnly, OutcomeInvalid:
		return true
	}
	return false
}

// ApplyResult is the answer of apply to one command.
type ApplyResult struct {
	Outcome Outcome
	// Version is the version of this entry. For a repeated opSeq, it is the version of the entry
	// that first carried it, if known.
	Version block.Version
	// Record is the volume's record after a CmdFence, CmdDelete or CmdResize. After a CmdFence,
	// ReplacedEpoch and ReplacedNonce are the epoch and nonce that the fence replaced.
	Record        VolumeRecord
	ReplacedEpoch block.Epoch
	ReplacedNonce block.Nonce
}

// VolumeRecord is the part of a group's volume record that is sent in messages.
type VolumeRecord struct {
	Volume      block.VolumeID
	Epoch       block.Epoch
	Nonce       block.Nonce
	Generation  block.Generation
	Size        int64
	Settings    block.SettingsCounter
	ReadOnly    bool
	Tombstone   bool
	VolumeValue []byte
}
