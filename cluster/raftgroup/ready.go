package raftgroup

import (
	"encoding/binary"
	"slices"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/queue"
)

// flush passes the turn's input to Raft and carries out the result.
func (g *Group) flush() {
	if g.raft == nil || g.failed != nil || g.closed {
		return
	}
	// Handle the effects of received messages first: they decide who leads and where the log ends.
	g.drain()
	given := !g.pursueHandover() && len(g.queue) > 0
	if given {
		g.propose()
	}
	// A new leader may not know what is committed until it has applied an entry of its own term. The
	// library delays reads until then, but not in a group with a single voter, so check here.
	if len(g.requestReads) > 0 && g.Leading() && g.applied.Term == g.hard.Term {
		g.requestRead()
		given = true
	}
	if given {
		g.drain()
	}
	for id, e := range g.staged {
		e.release() // Raft did not accept it: a duplicate, or from an old term
		delete(g.staged, id)
	}
	for _, f := range g.followers {
		g.pump(f)
	}
	g.retain()
}

func (g *Group) drain() {
	for g.failed == nil && !g.closed && g.raft.HasReady() {
		g.ready(g.raft.Ready())
	}
}

// proposeMessage holds a MsgProp and the fields that it points to in a single allocation.
type proposeMessage struct {
	pb.Message
	kind pb.MessageType
	from uint64
}

// propose turns the queue into one MsgProp. The entries' indexes are known in advance, because
// drain has already taken everything that Raft appended.
func (g *Group) propose() {
	batch := g.queue
	g.queue = batch[:0] // nothing is queued meanwhile: answers wait for the end of the flush
	defer clear(batch)
	refuse := func(why wire.Status) {
		for _, pr := range batch {
			g.host.proposed -= pr.bytes
			g.refuse(pr, why)
		}
	}
	if !g.Leading() {
		refuse(wire.StatusNotLeader)
		return
	}
	ents, values := make([]*pb.Entry, len(batch)), make([]pb.Entry, len(batch))
	for i, pr := range batch {
		ents[i] = &values[i]
		ents[i].Data = pr.data
		if pr.conf {
			ents[i].Type = pb.EntryConfChangeV2.Enum()
		}
	}
	m := &proposeMessage{kind: pb.MsgProp, from: uint64(g.cfg.Replica)}
	m.Type, m.From, m.Entries = &m.kind, &m.from, ents
	if err := g.raft.Step(&m.Message); err != nil {
		// A leadership transfer is under way, or too much is uncommitted.
		refuse(wire.StatusBusy)
		return
	}
	next := g.lastIndex() + 1
	for i := range batch {
		pr := &batch[i]
		pr.index = next + uint64(i)
		if pr.conf {
			g.changing = pr.index
		}
		g.staged[EntryID{Index: pr.index, Term: g.hard.Term}] = tailEntry{payload: pr.payload}
		pr.payload, pr.data = nil, nil
	}
	g.pending = append(g.pending, batch...)
}

// requestRead combines the turn's reads into one ReadIndex.
func (g *Group) requestRead() {
	h := g.host
	h.reads++
	for i := range g.requestReads {
		g.requestReads[i].id = h.reads
	}
	g.reading = append(g.reading, g.requestReads...)
	g.requestReads = nil
	g.raft.ReadIndex(binary.LittleEndian.AppendUint64(nil, h.reads))
}

func (g *Group) ready(rd raft.Ready) {
	if rd.HardState != nil && !raft.IsEmptyHardState(rd.HardState) {
		hs := HardState{Term: rd.HardState.GetTerm(), Vote: rd.HardState.GetVote(), Commit: rd.HardState.GetCommit()}
		if hs.Term != g.hard.Term {
			if g.lead != 0 {
				g.awaitUntil = g.host.ticks + ElectionTicks
			}
			g.dropPending()
		}
		g.hard = hs
		g.commit = hs.Commit
	}
	if rd.SoftState != nil {
		g.turn(rd.SoftState)
	}
	for _, rs := range rd.ReadStates {
		g.confirm(binary.LittleEndian.Uint64(rs.RequestCtx), rs.Index)
	}
	for _, m := range rd.Messages {
		switch m.GetTo() {
		case raft.LocalAppendThread:
			g.persist(m)
		case raft.LocalApplyThread:
			g.apply(m)
		default:
			g.send(m)
		}
		if g.failed != nil || g.closed {
			return
		}
	}
}

// turn records a new role or leader.
func (g *Group) turn(st *raft.SoftState) {
	if g.role == raft.StateLeader && st.RaftState != raft.StateLeader {
		g.dropPending()
	}
	g.role, g.lead, g.compared = st.RaftState, block.ReplicaID(st.Lead), false
	if g.role == raft.StateLeader {
		g.awayUntil = 0
	}
	if g.cfg.Changed != nil {
		g.host.loop.Post(func() {
			if !g.closed {
				g.cfg.Changed(g)
			}
		})
	}
}

// logWrite is a log write in flight, with the messages that Raft wants sent after it.
type logWrite struct {
	after []*pb.Message
	// later holds responses that need no write of their own, but were produced while this write was in
	// flight. Only the newest maxLater are kept; Raft treats the rest as lost messages.
	later []*pb.Message
	done  func(error) // set for a truncation
}

// maxLater bounds logWrite.later. A leader keeps sending to a follower whose disk is stuck, and each
// message adds a response.
const maxLater = 256

// persist queues a log write for Raft's new entries and hard state, with the messages that depend on
// it. A new commit index alone is not worth a sync: the next write includes it, and messages that
// depend on it wait only for the writes already queued.
func (g *Group) persist(m *pb.Message) {
	w := LogWrite{}
	if len(m.GetEntries()) > 0 && !g.accept(m.GetEntries(), &w) {
		return
	}
	if len(w.Entries) == 0 && g.hard.Term == g.written.Term && g.hard.Vote == g.written.Vote {
		if n := len(g.writes); n > 0 {
			last := g.writes[n-1]
			last.later = append(last.later, m.GetResponses()...)
			last.later = last.later[max(0, len(last.later)-maxLater):]
		} else {
			g.respond(m.GetResponses())
		}
		return
	}
	if g.hard != g.written {
		g.written = g.hard
		w.HardState = &g.written
	}
	g.append(w, &logWrite{after: m.GetResponses()})
	clear(w.Entries)
}

// keepCommit makes the commit index durable after a change of members. If a majority of the new
// members forgot in a restart that the change is committed, they would need votes from the old
// members, whose disks may be gone.
func (g *Group) keepCommit() {
	if g.hard != g.written {
		hs := g.hard
		g.written = hs
		g.append(LogWrite{HardState: &hs}, &logWrite{})
	}
}

// accept moves Raft's new entries from staged to the tail and to w.
func (g *Group) accept(ents []*pb.Entry, w *LogWrite) bool {
	first := ents[0].GetIndex()
	if len(g.tail.ents) > 0 && first <= g.tail.last() {
		g.tail.cut(first)
	}
	g.cutWindows(first)
	g.host.logged = slices.Grow(g.host.logged[:0], len(ents))
	w.Entries = g.host.logged[:len(ents)]
	for i, e := range ents {
		id := EntryID{Index: e.GetIndex(), Term: e.GetTerm()}
		en := tailEntry{}
		if len(e.GetData()) > 0 {
			staged, ok := g.staged[id]
			if !ok {
				g.fail(block.Errorf(block.Internal, "group %d: entry %d of term %d came without its command",
					g.cfg.Group, id.Index, id.Term))
				return false
			}
			delete(g.staged, id)
			en = staged
		}
		en.entry = e
		w.Entries[i] = LogEntry{Term: id.Term, Index: id.Index, Data: logData(e), Payload: en.payload}
		g.tail.push(en)
	}
	return true
}

// append queues a log write. A failure is final.
func (g *Group) append(w LogWrite, wr *logWrite) {
	h := g.host
	h.counters.Appends++
	g.disk.writes = append(g.disk.writes, h.ticks)
	g.writes = append(g.writes, wr)
	g.cfg.Log.Append(w, func(err error) {
		g.disk.writes = queue.Shift(g.disk.writes)
		g.writes = queue.Shift(g.writes)
		switch {
		case g.closed || g.failed != nil:
		case err != nil:
			g.fail(block.Wrap(block.KindOf(err), err, "group %d: log", g.cfg.Group))
		default:
			g.respond(wr.after)
			g.respond(wr.later)
		}
		if wr.done != nil {
			wr.done(err)
		}
	})
}

// settle tells Raft which committed entries are durable here, so that they can be applied. Raft
// usually learns this when their write completes, but it ignores a completion from an older term and
// waits for the next write. On a full disk that could deadlock: the next write may need a truncation
// first, and only applied entries can be truncated (S7).
func (g *Group) settle() {
	index := min(g.commit, g.cfg.Log.Durable())
	if index <= g.applied.Index {
		return
	}
	term, _ := g.term(index)
	self := uint64(g.cfg.Replica)
	g.step(&pb.Message{Type: pb.MsgStorageAppendResp.Enum(), To: &self, From: new(raft.LocalAppendThread),
		Term: new(g.hard.Term), Index: &index, LogTerm: &term})
}

// respond sends the messages that waited for a write.
func (g *Group) respond(ms []*pb.Message) {
	for _, m := range ms {
		if m.GetTo() == uint64(g.cfg.Replica) {
			g.step(m)
		} else {
			g.send(m)
		}
	}
}

// apply applies committed entries, which are durable here.
func (g *Group) apply(m *pb.Message) {
	for _, e := range m.GetEntries() {
		id := EntryID{Index: e.GetIndex(), Term: e.GetTerm()}
		res, err := g.applyEntry(e)
		if err != nil {
			g.fail(block.Wrap(block.KindOf(err), err, "group %d: apply entry %d of term %d", g.cfg.Group, id.Index,
				id.Term))
			return
		}
		if e.GetType() != pb.EntryNormal {
			g.keepCommit()
		}
		g.applied = id
		for len(g.pending) > 0 && g.pending[0].index <= id.Index {
			pr := g.pending[0]
			g.pending = queue.Shift(g.pending)
			if pr.index == id.Index && g.hard.Term == id.Term {
				g.end(pr, res, wire.StatusOK)
			} else {
				g.end(pr, wire.ApplyResult{}, wire.StatusDropped)
			}
		}
	}
	g.finishReads()
	for _, r := range m.GetResponses() {
		g.step(r)
	}
}

// applyEntry decodes and applies one entry.
func (g *Group) applyEntry(e *pb.Entry) (wire.ApplyResult, error) {
	h, sm := g.host, g.cfg.State
	id := EntryID{Index: e.GetIndex(), Term: e.GetTerm()}
	switch {
	case e.GetType() != pb.EntryNormal:
		return wire.ApplyResult{}, g.applyChange(id, e)
	case len(e.GetData()) == 0:
		sm.ApplyEmpty(id)
		return wire.ApplyResult{}, nil
	}
	h.command.CRCs = h.crcs[:0] // for a command with a payload
	if err := wire.DecodeCommand(e.GetData(), &h.command); err != nil {
		return wire.ApplyResult{}, err
	}
	return sm.Apply(id, &h.command)
}

func (g *Group) confirm(id, index uint64) {
	rest := g.reading[:0]
	for _, r := range g.reading {
		if r.id == id {
			r.index = index
			g.confirmed = append(g.confirmed, r)
		} else {
			rest = append(rest, r)
		}
	}
	g.reading = rest
	g.finishReads()
}

func (g *Group) finishReads() {
	if len(g.confirmed) == 0 {
		return
	}
	rest := g.confirmed[:0]
	for _, r := range g.confirmed {
		if r.index <= g.applied.Index {
			g.host.respond(deferredResult{read: r.done, index: r.index, ok: true})
		} else {
			rest = append(rest, r)
		}
	}
	g.confirmed = rest
}

// heldOf converts an entry read from the log to its form in memory.
func heldOf(le LogEntry) tailEntry {
	term, index := le.Term, le.Index
	e := &pb.Entry{Term: &term, Index: &index}
	takeLogData(e, le.Data)
	return tailEntry{entry: e, payload: le.Payload}
}

func payloadLen(p *payload.Buf) int {
	if p == nil {
		return 0
	}
	return p.Len()
}
