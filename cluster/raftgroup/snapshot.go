package raftgroup

import (
	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
)

// A follower that needs entries which the leader has truncated is filled from the state of another
// replica. Raft's snapshot message only announces this: it carries an index and no state. The follower's
// node closes the Group, copies the differences from any replica, and reopens the Group with a state that
// has reached that index. So the library never restores a snapshot, and a copy survives changes of leader.
//
// When the leader next offers a copy, the follower answers with its new applied index, and the
// leader's log continues from there.

// offerTicks is how long a leader waits before it repeats an unanswered offer.
const offerTicks = 20

// Snapshot implements raft.Storage. Raft calls it when the log no longer has the entries that a
// follower needs, and also when those entries are merely being read back from disk.
func (s raftStorage) Snapshot() (*pb.Snapshot, error) {
	g := s.g
	if g.loadsFor != 0 {
		g.loadsFor = 0
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	index, term := g.applied.Index, g.applied.Term
	return &pb.Snapshot{Metadata: &pb.SnapshotMetadata{Index: &index, Term: &term, ConfState: g.conf.state()}}, nil
}

// offer tells a follower that the leader has truncated entries that it needs, so it must copy the state.
func (g *Group) offer(m *pb.Message) {
	f := g.followerOf(block.ReplicaID(m.GetTo()))
	if f == nil {
		return
	}
	g.forget(f)
	f.offered = max(g.host.ticks, 1) // 0 means that no offer was made
	at := m.GetSnapshot().GetMetadata()
	from := g.cfg.Log.FirstIndex() - 1
	told := &pb.Message{Type: m.Type, To: m.To, From: m.From, Term: m.Term, Index: at.Index, LogTerm: at.Term,
		Commit: &from}
	g.host.post(f.lane.node, transport.Data,
		transport.Message{Type: transport.TypeRaft, Header: g.header(told)})
}

// watchOffers lets Raft try again with followers that did not answer an offer.
func (g *Group) watchOffers() {
	for _, f := range g.followers {
		if f.offered != 0 && g.host.ticks-f.offered >= offerTicks {
			f.offered = 0
			g.raft.ReportSnapshot(uint64(f.replica), raft.SnapshotFailure)
		}
	}
}

// offered handles a leader's offer of a copy: the leader believes that this replica needs entries
// which the leader has truncated. Raft never sees the message.
func (g *Group) offered(m *pb.Message) {
	if m.GetTerm() != g.hard.Term || g.Leading() {
		return // the sender is an old leader, or a new one that Raft will learn of from its heartbeats
	}
	from := block.ReplicaID(m.GetFrom())
	if g.applied.Index >= m.GetCommit() {
		// Applied entries are committed, so the leader has them too.
		self, term, index := uint64(g.cfg.Replica), g.hard.Term, g.applied.Index
		g.send(&pb.Message{Type: pb.MsgAppResp.Enum(), To: m.From, From: &self, Term: &term, Index: &index})
		return
	}
	node, ok := g.nodeOf(from)
	if !ok || g.cfg.Behind == nil {
		return
	}
	at := EntryID{Index: m.GetIndex(), Term: m.GetLogTerm()}
	g.host.loop.Post(func() {
		if !g.closed && g.failed == nil {
			g.cfg.Behind(g, node, at)
		}
	})
}

// learn remembers the node of a sender that is not in this replica's conf. This replica may have
// missed a membership change.
func (g *Group) learn(from block.NodeID, replica block.ReplicaID) {
	if _, known := g.conf.NodeOf(replica); known || from == 0 {
		return
	}
	if g.routes == nil || len(g.routes) >= confMaxMembers {
		g.routes = make(map[block.ReplicaID]block.NodeID)
	}
	g.routes[replica] = from
}

// nodeOf returns the node to which an answer to a replica goes.
func (g *Group) nodeOf(replica block.ReplicaID) (block.NodeID, bool) {
	if n, ok := g.conf.NodeOf(replica); ok {
		return n, true
	}
	n, ok := g.routes[replica]
	return n, ok
}
