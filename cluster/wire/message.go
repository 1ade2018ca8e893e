package wire

import (
	"time"

	"firn.io/firn/internal/block"
)

// RequestKind is the kind of a gateway's request to a node. The values are part of the protocol.
type RequestKind uint8

const (
	// ReqPropose asks the group's leader to replicate Command.
	ReqPropose RequestKind = 1
	// ReqRead asks a replica for the blocks [Block, Block+Count) of Chunk.
	ReqRead RequestKind = 2
	// ReqMap asks which blocks of [Chunk, ToChunk) hold data.
	ReqMap RequestKind = 3
	// ReqRecord asks the leader (by ReadIndex) for the volume's record.
	ReqRecord RequestKind = 4
	// ReqHealth asks a node for its health. It concerns no group. The answer is in Response.Health.
	ReqHealth RequestKind = 5
	// ReqTier asks a node about its cold data. It concerns no group. The answer is a TierReport in
	// Response.Health.
	//
	// With a Volume, it is also an order to make that volume's data cold in the groups that the
	// node leads. The node stops if the order is not repeated within TierRequestTime. With only a
	// Nonce, it is an order to compare the object store with the records of these groups.
	ReqTier RequestKind = 6
	// ReqRecall is like ReqTier, but orders the opposite: to bring a volume's data back from the
	// object store. Only nodes of feature level 3 know it.
	ReqRecall RequestKind = 7
	// ReqFill asks a node how full its disks are, and how much data its groups have. It concerns no
	// group. The answer is a FillReport in Response.Health.
	ReqFill RequestKind = 8
	// ReqReplicas asks a node for its replicas of the groups above Group. The answer, as to the next two, is a
	// Survey in Response.Health.
	ReqReplicas RequestKind = 9
	// ReqVolumes asks a node for the volumes above Volume that its replica of Group has.
	ReqVolumes RequestKind = 10
	// ReqForce orders a node's replica of Group to go on with the members in Keep (C6). It is void unless the
	// replica's log ends at Token, and Epoch is the first of the node's era.
	ReqForce RequestKind = 11
	// ReqDemand carries a leaders.Demand in Body. The answer is a leaders.Standing in Response.Health.
	ReqDemand RequestKind = 12
	// ReqLeaders carries a leaders.Order in Body. The answer is a leaders.Report in Response.Health.
	ReqLeaders RequestKind = 13
)

// OfNode reports whether the request is answered by the node, and not by a group.
func (k RequestKind) OfNode() bool {
	return k >= ReqHealth && k <= ReqLeaders || k == ReqScrub || k == ReqConnections
}

// Advisory reports whether the request is about the place of leaders. It then has nothing but a Body, and travels
// apart from data, as does its answer.
func (k RequestKind) Advisory() bool { return k == ReqDemand || k == ReqLeaders }

// TierRequest is an order to make cold all data that a volume has when the order arrives. With Recall, it
// is an order to bring all of the volume's data back to the disks. With an ID but no volume, it is an
// order to check the object store (see TierCheck). ID is the Nonce of the requests that repeat the order.
type TierRequest struct {
	Volume block.VolumeID
	ID     block.Nonce
	Recall bool
}

// TierRequestTime is how long an order remains valid if it is not repeated.
const TierRequestTime = 10 * time.Second

// Request is one operation on one group. ID is unique per connection.
type Request struct {
	ID     uint64
	Kind   RequestKind
	Group  block.GroupID
	Layout block.LayoutVersion
	// Era is the sender's. Groups answer only if their node has the same (C6).
	Era block.Era

	// For ReqPropose. The payload, if any, is the message's only payload buffer. LeaderSilent means
	// that the leader does not answer the gateway. If a follower receives such a request and knows
	// the leader, it asks the leader to hand over leadership.
	Command      Command
	LeaderSilent bool

	// For ReqRead, ReqMap and ReqRecord.
	Volume     block.VolumeID
	Epoch      block.Epoch
	Nonce      block.Nonce
	Generation block.Generation // the view to read: a snapshot's generation, or GenerationLatest
	Chunk      block.Chunk
	ToChunk    block.Chunk
	Block      block.Index
	Count      uint16
	// Since, for ReqMap, is an older snapshot's generation, or 0. If set, the answer lists only the
	// blocks that changed after that snapshot. Nodes without snapshot support refuse such a request.
	Since block.Generation
	// Token is the applied index that the replica must have reached before it answers (R1).
	Token block.Version
	// LeaderOnly requests a ReadIndex at the leader, followed by a check of the epoch in the
	// group's record (F4).
	LeaderOnly bool
	// Waits is true if the sender understands StatusCold, and keeps waiting for the final answer after it.
	Waits bool

	// For ReqForce.
	Keep []block.ReplicaID

	// For ReqDemand and ReqLeaders.
	Body []byte
}

// Status is the outcome of a request at a node. The values are part of the protocol.
type Status uint8

const (
	// StatusOK: the answer is in the response. For ReqPropose, it is the result of applying the command.
	StatusOK Status = 1
	// StatusNotLeader: nothing was proposed. Leader is the node to ask instead, if known.
	StatusNotLeader Status = 2
	// StatusUnknownGroup: this node has no replica of the group.
	StatusUnknownGroup Status = 3
	// StatusStaleLayout: the request's layout version is older than NewLayout.
	StatusStaleLayout Status = 4
	// StatusDropped: the proposal was lost on its way (a change of leader, or a full queue). Its
	// effect is unknown. Try again with the same opSeq.
	StatusDropped Status = 5
	// StatusNoSpace: refused before it was proposed, for lack of space (S7).
	StatusNoSpace Status = 6
	// StatusBusy: refused before it was proposed, because a queue is full or space is short at the
	// moment. Try again.
	StatusBusy Status = 7
	// StatusFenced: the read carries an epoch or nonce that the group's record no longer has.
	StatusFenced Status = 8
	// StatusCorrupt: data failed their checksums here. Another replica may have them intact.
	StatusCorrupt Status = 9
	// StatusNotReady: the replica is starting, lags behind Token, or is being filled.
	StatusNotReady Status = 10
	// StatusInvalid: the request cannot be decoded or is invalid.
	StatusInvalid Status = 11
	// StatusNoVolume: the volume is unknown to the group, or deleted.
	StatusNoVolume Status = 12
	// StatusCold: the blocks are being fetched from the object store. This status is repeated until an
	// answer with another status follows under the same ID. If Text is set, it describes this node's
	// problem with the object store, and another replica may be faster. If Text is empty, asking
	// another replica would not help.
	StatusCold Status = 13
	// StatusLost: the object store has lost the blocks, or holds other bytes in their place. No
	// other replica has them either: only a leader reports this status, once a majority has
	// confirmed that it leads.
	StatusLost Status = 14
	// StatusSinceGone: the snapshot that Since names was removed, so the changes cannot be listed.
	StatusSinceGone Status = 15
	// StatusOldEra: nothing was done, because the cluster was rescued after the request's era.
	StatusOldEra Status = 16
)

// Run is a run of blocks of one chunk that are in the same state.
type Run struct {
	Chunk block.Chunk
	Block block.Index
	Count uint16
	State block.ExtentState
}

// MaxRuns bounds the runs of one response.
const MaxRuns = 8192

// Response answers the request with the same ID.
type Response struct {
	ID     uint64
	Status Status
	Group  block.GroupID
	// Leader is the node that leads the group, or 0 if unknown.
	Leader block.NodeID
	// Applied is the applied index of the view that answered. It raises the gateway's token (R1).
	Applied   block.Version
	NewLayout block.LayoutVersion
	Text      string // the reason, for people; at most 1 KiB

	Result ApplyResult // ReqPropose; ReqRecord uses Result.Record

	// For ReqRead, Runs cover the range in order. The message's payload buffers hold, in order, the
	// bytes of the Data runs. CRCs has one checksum per data block, from the index, for the gateway
	// to verify.
	Runs []Run
	CRCs []uint32
	// Health is the answer to ReqHealth (see DecodeHealth), ReqTier (see DecodeTierReport) or ReqFill
	// (see DecodeFill).
	Health []byte
	// Covered is the end of the range that a ReqMap answer describes, [Request.Chunk, Covered). Within that
	// range, every block of this group's chunks that is not in Runs is a hole.
	Covered block.Chunk
}
