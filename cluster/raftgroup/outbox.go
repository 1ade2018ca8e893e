package raftgroup

import (
	"cmp"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/queue"
)

// diskLane is the path to one disk of another node, shared by all groups. Each lane has its own budget for
// unacknowledged data. So a disk that hangs uses up its own budget, but not the budgets of the node's other disks.
type diskLane struct {
	node     block.NodeID
	disk     block.DiskID
	inflight int64
	waiting  []*followerQueue // held back by the budget, in order of arrival
	heard    uint64           // the tick of the last acknowledgement, or of the first send since the lane was idle
}

// heartbeatBatch collects a turn's heartbeats to another node. They travel in one message.
type heartbeatBatch struct {
	node  block.NodeID
	beats []byte
	count int
}

// followerQueue queues what a leader sends to one member, in order. An append waits until its payloads are
// in memory and the lane has budget for it. Later messages wait behind it, because Raft would mistake
// a gap for a lost message.
type followerQueue struct {
	group   *Group
	replica block.ReplicaID
	lane    *diskLane
	queue   []*pb.Message
	sent    []sentAppend
	waiting bool // in diskLane.waiting
	// commit is a message that holds nothing but a commit index. The next append replaces it.
	commit        *pb.Message
	commitPending bool // in Host.commitPending
	// offered is the tick at which the leader offered this member a copy of the state, because its
	// log no longer has the entries that the member needs. It is 0 if there was no offer.
	offered uint64
	// overlap is an entry that the member has, and is sent again to compare it; or 0.
	overlap uint64
}

type sentAppend struct {
	index uint64 // of the last entry
	bytes int64
}

func (h *Host) laneOf(m Member) *diskLane {
	i, ok := slices.BinarySearchFunc(h.lanes, m, func(l *diskLane, m Member) int {
		return cmp.Or(cmp.Compare(l.node, m.Node), slices.Compare(l.disk[:], m.Disk[:]))
	})
	if !ok {
		h.lanes = slices.Insert(h.lanes, i, &diskLane{node: m.Node, disk: m.Disk})
	}
	return h.lanes[i]
}

func (h *Host) pulseOf(node block.NodeID) *heartbeatBatch {
	i, ok := slices.BinarySearchFunc(h.pulses, node,
		func(p *heartbeatBatch, n block.NodeID) int { return cmp.Compare(p.node, n) })
	if !ok {
		h.pulses = slices.Insert(h.pulses, i, &heartbeatBatch{node: node})
	}
	return h.pulses[i]
}

func (g *Group) followerOf(replica block.ReplicaID) *followerQueue {
	for _, f := range g.followers {
		if f.replica == replica {
			return f
		}
	}
	m, ok := g.conf.member(replica)
	if !ok {
		return nil
	}
	f := &followerQueue{group: g, replica: replica, lane: g.host.laneOf(m)}
	g.followers = append(g.followers, f)
	return f
}

// send sends a message from Raft to another replica.
func (g *Group) send(m *pb.Message) {
	to := block.ReplicaID(m.GetTo())
	class := transport.Data
	switch m.GetType() {
	case pb.MsgHeartbeat, pb.MsgHeartbeatResp:
		if node, ok := g.nodeOf(to); ok {
			g.beat(g.host.pulseOf(node), m)
		}
		return
	case pb.MsgApp:
		f := g.followerOf(to)
		switch {
		case f == nil || !g.Leading():
		case g.notifiesCommit(m):
			f.commit = m
			g.host.notifyLater(f)
		default:
			f.commit = nil
			f.queue = appendSplit(f.queue, m)
			g.host.mark(g) // the flush pumps the queue
		}
		return
	case pb.MsgVote, pb.MsgVoteResp, pb.MsgPreVote, pb.MsgPreVoteResp, pb.MsgTimeoutNow, pb.MsgTransferLeader:
		if m.GetType() == pb.MsgPreVote && g.host.ticks < g.standAfter {
			return
		}
		class = transport.Control
	case pb.MsgAppResp:
	case pb.MsgSnap:
		g.offer(m)
		return
	default:
		// Forwarded proposals and reads are not used.
		return
	}
	if node, ok := g.nodeOf(to); ok {
		g.host.post(node, class, transport.Message{Type: transport.TypeRaft, Header: g.header(m)})
	}
}

// commitDelay is how long a leader waits before it sends a follower a new commit index in a separate
// message. An append sent in the meantime carries the index instead. The delay affects only reads that
// the follower serves.
const commitDelay = 3 * time.Millisecond

// notifiesCommit reports whether an append tells a follower nothing but a commit index.
func (g *Group) notifiesCommit(m *pb.Message) (only bool) {
	if len(m.GetEntries()) > 0 || m.GetIndex() == 0 {
		return false
	}
	g.raft.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id == m.GetTo() {
			only = pr.State == tracker.StateReplicate
		}
	})
	return only
}

// notifyLater sends f.commit after commitDelay, unless an append goes to f earlier.
func (h *Host) notifyLater(f *followerQueue) {
	if f.commitPending {
		return
	}
	f.commitPending = true
	h.commitPending = append(h.commitPending, f)
	if len(h.commitPending) > 1 {
		return // the timer is already running
	}
	h.loop.After(commitDelay, func() {
		for i, f := range h.commitPending {
			h.commitPending[i] = nil
			if f.commitPending = false; f.commit != nil {
				f.queue = append(f.queue, f.commit)
				f.commit = nil
				h.mark(f.group)
			}
		}
		h.commitPending = h.commitPending[:0]
	})
}

// post sends m and takes ownership of it.
func (h *Host) post(node block.NodeID, c transport.Class, m transport.Message) bool {
	h.counters.MessagesOut++
	return h.cfg.Sender.Send(node, c, m)
}

// appendSplit divides an append into messages within the transport's limits, and adds them to out.
// Raft's own limit does not count payloads.
func appendSplit(out []*pb.Message, m *pb.Message) []*pb.Message {
	ents := m.GetEntries()
	if len(ents) == 0 {
		return append(out, m)
	}
	for len(ents) > 0 {
		n, header, bytes := 0, 0, 0
		for n < len(ents) && n < transport.MaxPayloads {
			d, p := len(ents[n].GetData())+entryEncodingOverhead, payloadBytes(ents[n])
			if n > 0 && (header+d > maxAppendHeaders || bytes+p > transport.MaxFrameBytes-maxAppendHeaders) {
				break
			}
			header, bytes, n = header+d, bytes+p, n+1
		}
		if n == len(ents) {
			return append(out, m)
		}
		var part *pb.Message
		part, m = cutAppend(m, n)
		out = append(out, part)
		ents = m.GetEntries()
	}
	return out
}

// cutAppend divides an append after n entries.
func cutAppend(m *pb.Message, n int) (head, rest *pb.Message) {
	ents := m.GetEntries()
	index, term := ents[n-1].GetIndex(), ents[n-1].GetTerm()
	head = &pb.Message{
		Type: m.Type, To: m.To, From: m.From, Term: m.Term, Commit: m.Commit,
		Index: m.Index, LogTerm: m.LogTerm, Entries: ents[:n:n],
	}
	rest = &pb.Message{
		Type: m.Type, To: m.To, From: m.From, Term: m.Term, Commit: m.Commit,
		Index: &index, LogTerm: &term, Entries: ents[n:],
	}
	return head, rest
}

// pump sends as much of a follower's queue as possible.
func (g *Group) pump(f *followerQueue) {
	for len(f.queue) > 0 {
		m := f.queue[0]
		if m.GetTerm() != g.hard.Term || !g.Leading() {
			g.forget(f)
			return
		}
		payloads, bytes, have := g.payloadsOf(m.GetEntries())
		l := f.lane
		if have < len(m.GetEntries()) {
			missing := m.GetEntries()[have].GetIndex()
			if missing < g.cfg.Log.FirstIndex() {
				g.lost(f) // the log was truncated meanwhile: Raft will notice and offer a copy
				return
			}
			if have == 0 {
				g.load(missing)
				return
			}
			// Send the part that is in memory. If each of two followers waited for a whole message,
			// they could keep evicting each other's entries.
			head, rest := cutAppend(m, have)
			m = head
			f.queue[0] = rest
			f.queue = append([]*pb.Message{head}, f.queue...)
		}
		switch {
		case bytes > 0 && l.inflight > 0 && l.inflight+bytes > g.host.limits.InflightBytes:
			if !f.waiting {
				f.waiting = true
				l.waiting = append(l.waiting, f)
			}
			return
		}
		f.queue = queue.Shift(f.queue)
		for _, p := range payloads {
			p.Retain()
		}
		msg := transport.Message{Type: transport.TypeRaft, Header: g.header(m), Payloads: payloads}
		if n := len(m.GetEntries()); n > 0 {
			if l.inflight == 0 {
				l.heard = g.host.ticks
			}
			l.inflight += bytes
			f.sent = append(f.sent, sentAppend{index: m.GetEntries()[n-1].GetIndex(), bytes: bytes})
		}
		if !g.host.post(l.node, transport.Data, msg) {
			g.lost(f)
			return
		}
	}
}

// payloadsOf returns the payloads of an append's first entries, up to the first one that is not in memory, and
// the total size of these entries. It takes no references: the tail and the windows still own the payloads.
func (g *Group) payloadsOf(ents []*pb.Entry) (ps []*payload.Buf, bytes int64, have int) {
	for _, e := range ents {
		en := g.held(e)
		switch {
		case en != nil && en.complete():
			bytes += en.bytes()
			if en.payload != nil {
				ps = append(slices.Grow(ps, len(ents)-have), en.payload)
			}
		case payloadBytes(e) == 0:
			bytes += entryOverhead
		default:
			return ps, bytes, have
		}
		have++
	}
	return ps, bytes, have
}

// held finds an entry in memory and prefers a copy that has its payload.
func (g *Group) held(e *pb.Entry) *tailEntry {
	i, term := e.GetIndex(), e.GetTerm()
	en := g.tail.at(i)
	if en != nil && en.entry.GetTerm() == term && en.complete() {
		return en
	}
	if w := g.windowAt(i); w != nil && w.ents[i-w.first].entry.GetTerm() == term {
		return &w.ents[i-w.first]
	}
	if en != nil && en.entry.GetTerm() == term {
		return en
	}
	return nil
}

// acknowledged processes a follower's answer to appends.
func (g *Group) acknowledged(m *pb.Message) {
	for _, f := range g.followers {
		if uint64(f.replica) != m.GetFrom() {
			continue
		}
		l := f.lane
		l.heard = g.host.ticks
		for len(f.sent) > 0 && (m.GetReject() || f.sent[0].index <= m.GetIndex()) {
			l.inflight -= f.sent[0].bytes
			f.sent = queue.Shift(f.sent)
		}
		if m.GetReject() {
			f.queue = nil // Raft goes back and resends
		}
		g.host.wake(l)
	}
}

// wake resumes followers that were waiting for the lane's budget.
func (h *Host) wake(l *diskLane) {
	waiting := l.waiting
	l.waiting = nil
	for _, f := range waiting {
		f.waiting = false
		h.mark(f.group)
	}
}

// forget drops a follower's queue and returns its budget.
func (g *Group) forget(f *followerQueue) {
	for _, s := range f.sent {
		f.lane.inflight -= s.bytes
	}
	f.queue, f.sent, f.commit = nil, nil, nil
	g.host.wake(f.lane)
}

// lost reports to Raft that appends to f may not have arrived.
func (g *Group) lost(f *followerQueue) {
	g.forget(f)
	if g.raft != nil && g.Leading() {
		g.raft.ReportUnreachable(uint64(f.replica))
	}
}

// lose reports everything sent on the chosen lanes as possibly lost.
func (h *Host) lose(on func(*diskLane) bool) {
	for _, g := range h.sortedGroups {
		for _, f := range g.followers {
			if on(f.lane) {
				g.lost(f)
			}
		}
	}
}

// resume continues sending to followers once their entries have been read from the log. Raft sends a
// follower more entries when it receives a message from that follower. So resume fakes a heartbeat
// response, but only for followers that were recently active.
func (g *Group) resume() {
	if !g.Leading() {
		return
	}
	last := g.lastIndex()
	var behind []uint64
	g.raft.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		if id != uint64(g.cfg.Replica) && pr.RecentActive && pr.Match < last {
			behind = append(behind, id)
		}
	})
	self := uint64(g.cfg.Replica)
	for _, id := range behind {
		term := g.hard.Term
		g.step(&pb.Message{Type: pb.MsgHeartbeatResp.Enum(), From: &id, To: &self, Term: &term})
	}
	g.host.mark(g)
}

// watchLane counts everything sent to a silent disk as lost, so that a vanished message does not
// hold its budget forever.
func (h *Host) watchLane(l *diskLane) {
	if l.inflight > 0 && h.ticks-l.heard > silentTicks {
		l.heard = h.ticks
		h.lose(func(o *diskLane) bool { return o == l })
	}
}

// beat adds a heartbeat, or the answer to one, to this turn's message.
func (g *Group) beat(p *heartbeatBatch, m *pb.Message) {
	slowest := uint64(0)
	if m.GetType() == pb.MsgHeartbeat {
		if g.slowest < g.lastIndex() {
			g.slowest = max(g.slowest, g.findSlowest())
		}
		slowest = g.slowest
	}
	p.beats = appendBeat(p.beats, g.cfg.Group, m, slowest)
	p.count++
	if len(p.beats) > transport.MaxHeaderBytes-1024 {
		g.host.sendBeats(p)
	}
	g.host.flushLater()
}

func (g *Group) findSlowest() uint64 {
	low := g.lastIndex()
	g.raft.WithProgress(func(_ uint64, _ raft.ProgressType, pr tracker.Progress) { low = min(low, pr.Match) })
	return low
}

func (h *Host) sendBeats(p *heartbeatBatch) {
	if p.count == 0 {
		return
	}
	header := p.beats
	p.beats, p.count = nil, 0
	h.counters.Heartbeats++
	h.post(p.node, transport.Control, transport.Message{Type: transport.TypeHeartbeat, Header: header})
}
