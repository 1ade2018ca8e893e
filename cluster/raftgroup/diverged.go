package raftgroup

import (
	"bytes"
	"errors"
	"fmt"

	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// ErrDiverged halts a replica that has committed entries which its leader lacks (C10). Raft rules that out, unless a
// member was rolled back and has voted without what it had acknowledged. The replica is intact, and Force still works.
var ErrDiverged = errors.New(wire.Diverged)

func (g *Group) diverged() bool { return errors.Is(g.failed, ErrDiverged) }

// checkHistory returns ErrDiverged if a leader's message contradicts what is committed here.
func (g *Group) checkHistory(a inboundMessage) error {
	if t := a.GetType(); t != pb.MsgApp && t != pb.MsgSnap || a.GetTerm() < g.hard.Term {
		return nil
	}
	at := a.differs
	if g.contradicts(a.GetIndex(), a.GetLogTerm()) {
		at = a.GetIndex()
	}
	for _, e := range a.GetEntries() {
		if at == 0 && e.GetIndex() <= g.commit && g.contradicts(e.GetIndex(), e.GetTerm()) {
			at = e.GetIndex()
		}
	}
	if at == 0 {
		return nil
	}
	return fmt.Errorf("%w: the log of node %d differs at entry %d", ErrDiverged, a.from, at)
}

// contradicts reports whether a log with that entry lacks one that is committed here. Terms never fall within a log,
// which also says something about entries that were truncated here, or have not arrived.
func (g *Group) contradicts(index, term uint64) bool {
	if index > g.commit {
		return term < g.applied.Term
	}
	if own, ok := g.term(index); ok {
		return term != own
	}
	own, ok := g.term(g.cfg.Log.FirstIndex() - 1)
	return ok && term > own
}

// repeated returns the last command of an append whose index and term the log has, or nil. A member that was
// rolled back may elect a second leader in one term, and then only the commands tell the two logs apart. Reading one
// back holds up the group, so one match is enough for each leader.
func (g *Group) repeated(a inboundMessage) (last *pb.Entry) {
	if g.compared || g.failed != nil || g.closed {
		return nil
	}
	for _, e := range a.GetEntries() {
		i := e.GetIndex()
		if i > g.lastIndex() {
			break
		}
		if g.logs(i, e.GetTerm()) && i <= g.cfg.Log.Durable() && len(e.GetData()) > 0 {
			last = e
		}
	}
	return last
}

func (g *Group) logs(index, term uint64) bool {
	own, ok := g.term(index)
	return ok && own == term && index >= g.cfg.Log.FirstIndex()
}

// overlap makes a leader resume one entry before the end of a follower's log, so that there is one to compare.
func (g *Group) overlap(response *pb.Message) {
	hint := response.GetRejectHint()
	if !response.GetReject() || !g.Leading() || response.GetTerm() != g.hard.Term || !g.logs(hint, response.GetLogTerm()) {
		return
	}
	if f := g.followerOf(block.ReplicaID(response.GetFrom())); f != nil {
		f.overlap, response.RejectHint = hint, new(hint-1)
	}
}

// skipOverlap goes on without the comparison if the leader cannot read that entry. The follower has said that it has it.
func (g *Group) skipOverlap(unreadable uint64) {
	for _, f := range g.followers {
		if f.overlap == unreadable {
			f.overlap = 0
			g.forget(f)
			g.step(&pb.Message{Type: pb.MsgAppResp.Enum(), From: new(uint64(f.replica)), To: new(uint64(g.cfg.Replica)),
				Term: new(g.hard.Term), Index: &unreadable})
		}
	}
}

// withoutCommitted cuts an overlap off again. Raft would ignore the whole append.
func (g *Group) withoutCommitted(m *pb.Message) *pb.Message {
	if from := m.GetIndex(); from < g.commit && g.commit-from < uint64(len(m.GetEntries())) {
		_, m = cutAppend(m, int(g.commit-from))
	}
	return m
}

// differsFrom reports whether the log has another command under the index and term of e. It blocks.
func differsFrom(log Log, e *pb.Entry) bool {
	own, err := log.Read(e.GetIndex(), e.GetIndex()+1, recoveryBytes, false)
	return err == nil && len(own) == 1 && own[0].Index == e.GetIndex() && own[0].Term == e.GetTerm() &&
		!bytes.Equal(heldOf(own[0]).entry.GetData(), e.GetData())
}

// disowns reports whether a follower acknowledges an entry that this leader never had. Raft would believe it. The
// follower is told that the entry has term 0 here, at which it halts.
func (g *Group) disowns(a inboundMessage) bool {
	if !g.Leading() || a.GetTerm() != g.hard.Term || a.GetReject() || a.GetIndex() <= g.lastIndex() {
		return false
	}
	denial := &pb.Message{Type: pb.MsgApp.Enum(), To: a.From, From: a.To, Term: a.Term, Index: a.Index}
	g.host.post(a.from, transport.Data, transport.Message{Type: transport.TypeRaft, Header: g.header(denial)})
	return true
}
