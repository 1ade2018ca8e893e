package raftgroup

import (
	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// target finds the replica that a message is addressed to.
func (h *Host) target(group block.GroupID, m *pb.Message) *Group {
	g := h.groups[group]
	if g == nil || g.failed != nil || m.GetTo() != uint64(g.cfg.Replica) || m.GetFrom() == uint64(g.cfg.Replica) {
		return nil
	}
	return g
}

// inboundMessage is a Raft message that a group has received, but not yet passed to Raft.
type inboundMessage struct {
	*pb.Message
	from        block.NodeID
	withPayload []bool // one value per entry
	msg         transport.Message
	damaged     uint64 // the first entry whose payload fails its checksums, or 0
	differs     uint64 // an entry that the log has with another command, or 0
}

// maxArrivals bounds the messages that a group queues while an earlier message's checksums are being
// verified. Further messages are dropped, and Raft sends them again.
const maxArrivals = 1024

func (h *Host) receiveRaft(from block.NodeID, msg transport.Message) {
	group, m, withPayload, err := decodeMessage(msg.Header)
	var g *Group
	if err == nil {
		g = h.target(group, m)
	}
	if g == nil || len(g.arrivals) == maxArrivals {
		msg.Release()
		return
	}
	a := inboundMessage{Message: m, from: from, withPayload: withPayload, msg: msg}
	switch {
	case len(g.arrivals) > 0:
		g.arrivals = append(g.arrivals, a)
	case a.long(), g.repeated(a) != nil:
		g.arrivals = append(g.arrivals, a)
		g.checkFirst()
	default:
		a.damaged = a.check(&h.check)
		g.take(a)
	}
}

// long reports whether the payloads are too long to be checked on the loop.
func (a inboundMessage) long() bool {
	bytes := 0
	for _, p := range a.msg.Payloads {
		bytes += p.Len()
	}
	return bytes > loop.InlineSum
}

// check returns the first entry whose payload does not match the checksums in its command, or 0.
// Without this, data damaged on the wire would be acknowledged and counted towards a majority that
// does not exist (W1). Raft resends the entry, as after a loss. check overwrites c.
func (a inboundMessage) check(c *wire.Command) (damaged uint64) {
	bufs := a.msg.Payloads
	for i, e := range a.GetEntries() {
		if !a.withPayload[i] || len(bufs) == 0 {
			continue
		}
		if wire.DecodeCommand(e.GetData(), c) == nil && block.FirstBadCRC(c.CRCs, bufs[0].Bytes()) >= 0 {
			return e.GetIndex()
		}
		bufs = bufs[1:]
	}
	return 0
}

// checkFirst checks the first arrival off the loop, and then passes it to Raft.
// Later arrivals follow in order, because Raft would mistake a gap for a lost message.
func (g *Group) checkFirst() {
	a := g.arrivals[0]
	class, repeated := loop.Sum, g.repeated(a)
	if repeated != nil {
		class = loop.DiskRead
	}
	g.cfg.Loop.Do(class, func() {
		a.damaged = a.check(new(wire.Command))
		if repeated != nil && differsFrom(g.cfg.Log, repeated) {
			a.differs = repeated.GetIndex()
		}
	}, func() {
		g.compared = g.compared || repeated != nil
		for {
			g.take(a)
			g.arrivals[0] = inboundMessage{}
			if g.arrivals = g.arrivals[1:]; len(g.arrivals) == 0 {
				return
			}
			if a = g.arrivals[0]; a.long() || g.repeated(a) != nil {
				g.checkFirst()
				return
			}
			a.damaged = a.check(&g.host.check)
		}
	})
}

// take passes a checked message to Raft.
func (g *Group) take(a inboundMessage) {
	if g.failed != nil || g.closed {
		a.msg.Release()
		return
	}
	if err := g.checkHistory(a); err != nil {
		a.msg.Release()
		g.fail(err)
		return
	}
	g.learn(a.from, block.ReplicaID(a.GetFrom()))
	switch a.GetType() {
	case pb.MsgApp:
		if err := g.stage(a); err != nil {
			g.host.cfg.Log.Warn("refusing a message from another node", "group", g.cfg.Group, "peer", a.from,
				"err", err)
			return
		}
		a.Message = g.withoutCommitted(a.Message)
	case pb.MsgAppResp:
		a.msg.Release()
		if g.disowns(a) {
			return
		}
		g.overlap(a.Message)
		g.acknowledged(a.Message)
	case pb.MsgSnap:
		a.msg.Release()
		g.offered(a.Message)
		return
	default:
		a.msg.Release()
	}
	g.step(a.Message)
}

// stage keeps an append's payloads in g.staged until Raft has decided which entries to append. accept
// then takes the payloads of those entries. stage takes over the message's references to the payloads.
func (g *Group) stage(a inboundMessage) error {
	bufs := a.msg.Payloads
	ents := make([]tailEntry, 0, fewEntries) // on the stack
	fail := func(k block.Kind, format string, args ...any) error {
		a.msg.Release()
		return block.Errorf(k, format, args...)
	}
	for i, e := range a.GetEntries() {
		en := tailEntry{}
		if a.withPayload[i] {
			if len(bufs) == 0 {
				return fail(block.Invalid, "an append without the payload of entry %d", e.GetIndex())
			}
			en.payload, bufs = bufs[0], bufs[1:]
		}
		if n := payloadBytes(e); n != payloadLen(en.payload) {
			return fail(block.Invalid, "entry %d: payload of %d bytes, its command says %d", e.GetIndex(),
				payloadLen(en.payload), n)
		}
		if e.GetIndex() == a.damaged {
			return fail(block.Corrupt, "entry %d: its payload was damaged on the way", e.GetIndex())
		}
		ents = append(ents, en)
	}
	if len(bufs) > 0 {
		return fail(block.Invalid, "an append with a payload too many")
	}
	for i, e := range a.GetEntries() {
		id := EntryID{Index: e.GetIndex(), Term: e.GetTerm()}
		if old, ok := g.staged[id]; ok {
			old.release()
		}
		if len(e.GetData()) > 0 {
			g.staged[id] = ents[i]
		}
	}
	return nil
}

func (h *Host) receiveBeats(from block.NodeID, msg transport.Message) {
	// Raft treats the heartbeats after a malformed one as lost.
	_ = decodeBeats(msg.Header, func(b heartbeatItem) {
		g := h.target(b.group, b.message)
		if g == nil {
			return
		}
		g.learn(from, block.ReplicaID(b.message.GetFrom()))
		if b.message.GetType() == pb.MsgHeartbeat {
			// A leader never sends a follower a commit index above what that follower has acknowledged. If
			// the commit index is past the end of this log, the disk has lost entries that were durable.
			if b.message.GetTerm() >= g.hard.Term && b.message.GetCommit() > g.lastIndex() {
				g.fail(block.Errorf(block.Corrupt,
					"group %d: the leader knows entry %d committed and acknowledged here, the log ends at %d", b.group,
					b.message.GetCommit(), g.lastIndex()))
				return
			}
			g.slowest = max(g.slowest, b.slowest)
		}
		g.step(b.message)
	})
}
