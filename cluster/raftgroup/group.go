package raftgroup

import (
	"errors"

	"go.etcd.io/raft/v3"
	pb "go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Group is one replica of a group.
//
// Invariants at the end of each turn:
//   - The tail holds every entry above applied. Each entry has its payload, unless the payload is
//     durable here and was evicted.
//   - A proposal in pending is an entry of the tail in this term, and this replica leads. When it
//     loses leadership, all pending proposals end as dropped.
//   - Entries are applied in index order, each once, and only when durable here.
//   - If Raft requires a write before a message is sent, the message waits until that write is done.
//     Writes finish in the order in which they were queued.
type Group struct {
	host *Host
	cfg  GroupConfig
	conf Conf
	disk *diskWrites

	raft    *raft.RawNode // nil until recovered
	failed  error
	closed  bool
	dirty   bool
	applied EntryID
	commit  uint64
	hard    HardState // as Raft last returned it
	written HardState // as last queued for the log
	lead    block.ReplicaID
	role    raft.StateType
	// notified is the tick up to which Raft's clock has advanced. heard is the tick of the leader's
	// last message.
	notified, heard uint64
	// awayUntil is the tick at which the current leadership transfer times out.
	awayUntil uint64
	handover  handover
	round     paceRound
	// awaitUntil is the tick at which AwaitsLeader ends.
	awaitUntil uint64
	// requested and yielded are the terms in which this replica last asked for leadership, and last tried to be rid of it.
	requested, yielded uint64
	requests, yields   backoff
	// standAfter is the tick before which it asks for no votes of its own accord.
	standAfter uint64
	changing   uint64 // index of the last membership change that this leader proposed
	slowest    uint64 // the lowest match index of all members, as reported by the leader
	sealed     uint64 // index of the last conf for which Seal has succeeded
	sealing    bool   // the entry of Seal is in flight

	tail     logTail
	retained uint64                // index of the last tail entry that is in Host.retained
	staged   map[EntryID]tailEntry // received or proposed in this turn and not yet accepted by Raft
	// arrivals holds a message whose checksums are being verified off the loop, and the messages
	// that wait behind it.
	arrivals []inboundMessage
	// compared means that a command of the current leader was compared with the log (see repeated).
	compared bool

	writes []*logWrite // in flight to the log, oldest first

	queue   []proposal // to be proposed at the end of the turn
	pending []proposal // accepted by Raft while this replica leads in this term, ordered by index

	reading      []readIndexRequest // waiting for Raft's answer
	confirmed    []readIndexRequest // answered by Raft, waiting for apply
	requestReads []readIndexRequest // requested in this turn

	followers []*followerQueue
	routes    map[block.ReplicaID]block.NodeID // nodes of senders that are not in conf
	windows   []*logWindow
	loading   bool
	loadsFor  uint64 // the entry being read back, reported to Raft as compacted; 0: none
	readError error  // error of the latest log read for a follower
}

// proposal is a command that has not been applied yet.
type proposal struct {
	index   uint64
	data    []byte // the encoded command, until it is proposed
	payload *payload.Buf
	bytes   int64
	conf    bool // data is a membership change
	done    func(wire.ApplyResult, wire.Status)
}

// readIndexRequest is one ReadIndex request. Requests of one batch share an id.
type readIndexRequest struct {
	id    uint64
	index uint64
	done  func(index uint64, ok bool)
}

// ID returns the group's id.
func (g *Group) ID() block.GroupID { return g.cfg.Group }

// Replica returns this replica's id.
func (g *Group) Replica() block.ReplicaID { return g.cfg.Replica }

// Disk returns the disk that holds the replica.
func (g *Group) Disk() block.DiskID { return g.cfg.Disk }

// Conf returns the members as of the last applied entry.
func (g *Group) Conf() Conf { return g.conf }

// Applied returns the last applied entry.
func (g *Group) Applied() EntryID { return g.applied }

// Committed returns the highest index known to be committed.
func (g *Group) Committed() uint64 { return g.commit }

// Term returns the current term.
func (g *Group) Term() uint64 { return g.hard.Term }

// Err returns why the replica halted, or nil.
func (g *Group) Err() error { return g.failed }

// Leading reports whether this replica leads the group, as far as it knows.
func (g *Group) Leading() bool { return g.role == raft.StateLeader && g.failed == nil }

// Hangs reports whether a write to the replica's disk has been in flight for a long time. The replica
// may still follow its leader, but it has stored nothing since that write began.
func (g *Group) Hangs() bool { return g.disk.waits(g.host.ticks) >= hangTicks }

// Leader returns the leader that this replica knows of. ok is false if it knows none.
func (g *Group) Leader() (node block.NodeID, replica block.ReplicaID, ok bool) {
	if g.lead == 0 || g.failed != nil {
		return 0, 0, false
	}
	node, ok = g.conf.NodeOf(g.lead)
	return node, g.lead, ok
}

// SlowestMatch returns the highest index that all members are known to hold durably, as reported by
// leaders. If the log was truncated beyond that index, it returns the end of the truncated part. As
// long as the log is below its maximum size, truncation goes no further than SlowestMatch (L7).
//
// The value never decreases, even when the leader changes. A new leader has to learn the match indexes
// again, and members with full disks cannot answer until they have truncated.
func (g *Group) SlowestMatch() uint64 { return g.slowest }

// Progress is what a leader knows of one member.
type Progress struct {
	Member Member
	Match  uint64
	// Active reports whether the member was heard from within the last election time-out.
	Active bool
	// NeedsCopy means that the log no longer has the entries that the member needs next. The member
	// first copies the state of another replica (GroupConfig.Behind), and then continues with the
	// log.
	NeedsCopy bool
}

// Progress returns what the leader knows of each member, in member order. It returns nil on other
// replicas.
func (g *Group) Progress() []Progress {
	if !g.Leading() {
		return nil
	}
	var ps []Progress
	first := g.cfg.Log.FirstIndex()
	g.raft.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		p := Progress{Match: pr.Match, Active: pr.RecentActive,
			NeedsCopy: pr.State == tracker.StateSnapshot || pr.Match+1 < first && pr.Next < first}
		for _, m := range g.conf.Members {
			if uint64(m.Replica) == id {
				p.Member = m
			}
		}
		ps = append(ps, p)
	})
	return ps
}

// Propose replicates cmd with its payload p (nil if it has none). It calls done exactly once, on
// the loop, after the turn, with one of these:
//
//   - StatusOK and the result of applying exactly this entry;
//   - StatusNotLeader, StatusBusy, or StatusInvalid (cmd does not decode, or does not match p):
//     nothing was proposed;
//   - StatusDropped: this replica lost leadership, halted or was closed. The command may still take
//     effect (W4).
//
// Propose keeps no reference into cmd. It takes over the caller's reference to p.
func (g *Group) Propose(cmd *wire.Command, p *payload.Buf, done func(wire.ApplyResult, wire.Status)) {
	data := wire.AppendCommand(make([]byte, 0, commandBytes+len(cmd.VolumeValue)), cmd)
	if wire.DecodeCommand(data, &g.host.check) != nil {
		g.refuse(proposal{payload: p, done: done}, wire.StatusInvalid)
		return
	}
	g.ProposeEncoded(data, p, done)
}

// ProposeEncoded is Propose for a command that is already encoded. The caller must have checked that
// data decodes: a command that does not decode would halt every replica at apply. data must not change
// until done is called. The Raft library makes its own copy, so data may be part of a larger array.
func (g *Group) ProposeEncoded(data []byte, p *payload.Buf, done func(wire.ApplyResult, wire.Status)) {
	h := g.host
	pr := proposal{data: data, payload: p, done: done, bytes: entryOverhead + int64(len(data)+payloadLen(p))}
	switch {
	case wire.PayloadBytes(data) != payloadLen(p):
		g.refuse(pr, wire.StatusInvalid)
	case !g.TakesProposals() || g.closed:
		g.refuse(pr, wire.StatusNotLeader)
	case g.outgoing(), h.proposed > 0 && h.proposed+pr.bytes > h.limits.ProposedBytes:
		g.refuse(pr, wire.StatusBusy)
	default:
		h.proposed += pr.bytes
		g.queue = append(g.queue, pr)
		h.mark(g)
	}
}

// commandBytes is enough for most encoded commands.
const commandBytes = 192

// entryOverhead is roughly the memory that an entry takes besides its payload.
const entryOverhead = 512

func (g *Group) refuse(pr proposal, why wire.Status) {
	if pr.payload != nil {
		pr.payload.Release()
	}
	g.host.respond(deferredResult{done: pr.done, status: why})
}

// ReadIndex calls done on the loop. If ok is true, index is applied here and covers everything
// acknowledged before the call; the leader confirmed this with a majority after the call. ok is
// false if this replica does not lead, or loses leadership meanwhile.
func (g *Group) ReadIndex(done func(index uint64, ok bool)) {
	if !g.Leading() || g.closed {
		g.host.respond(deferredResult{read: done})
		return
	}
	g.requestReads = append(g.requestReads, readIndexRequest{done: done})
	g.host.mark(g)
}

// TransferLeader starts to move leadership to a member. Raft gives up after an election time-out;
// until then proposals are refused as busy.
func (g *Group) TransferLeader(to block.ReplicaID) {
	if g.Leading() {
		g.raft.TransferLeader(uint64(to))
		g.host.mark(g)
	}
}

// SendLeaderAway transfers leadership to the most caught-up of the recently active voters. It returns false if
// there is none. The caller can retry at the next tick, because Raft marks all members inactive at each election
// time-out, and marks them active again as their messages arrive. Calls during a transfer change nothing.
func (g *Group) SendLeaderAway() bool {
	if !g.Leading() {
		return false
	}
	if g.awayUntil > g.host.ticks {
		return true
	}
	best, _ := g.mostCaughtUp()
	if best == 0 {
		return false
	}
	g.awayUntil = g.host.ticks + ElectionTicks
	g.raft.TransferLeader(best)
	g.host.mark(g)
	return true
}

// mostCaughtUp returns the voter that SendLeaderAway chooses, and its match index. best is 0 if no
// voter was heard from lately.
func (g *Group) mostCaughtUp() (best, match uint64) {
	g.raft.WithProgress(func(id uint64, typ raft.ProgressType, pr tracker.Progress) {
		if id != uint64(g.cfg.Replica) && typ == raft.ProgressTypePeer && pr.RecentActive &&
			(best == 0 || pr.Match > match) {
			best, match = id, pr.Match
		}
	})
	return best, match
}

// leadWithout hands leadership to another member because the entry at index rotten cannot be read
// back (L4). If no other member has the entry, the entry is not committed, and a normal transfer
// would wait forever for the target to receive it. In that case the most caught-up voter is told to
// start an election, and the others vote according to their own logs.
func (g *Group) leadWithout(rotten uint64) {
	best, match := uint64(0), uint64(0)
	if g.Leading() && rotten > g.commit {
		best, match = g.mostCaughtUp()
	}
	if best == 0 || match >= rotten {
		g.SendLeaderAway()
		return
	}
	if g.awayUntil > g.host.ticks {
		return
	}
	g.awayUntil = g.host.ticks + ElectionTicks
	g.callElection(best)
}

// RequestLead asks the current leader to hand leadership over to this follower, for example because
// a client gets no answer from the leader. This is not an election: the leader refuses if another
// transfer is under way, and waits until this replica has all entries. A replica asks at most once
// per election time-out, and more rarely in each new term: a client with a bad link finds every leader
// silent. It never asks while its host drains, its disk is slow or its links are poor.
func (g *Group) RequestLead() {
	h := g.host
	switch {
	case g.raft == nil || g.failed != nil || g.closed || h.draining || g.role != raft.StateFollower || g.lead == 0:
		return
	case !g.conf.Votes(g.cfg.Replica) || g.disk.slow(h.ticks) || g.poorlyLinked() || h.ticks < g.requests.until:
		return
	case g.requested == g.hard.Term:
		g.requests.until = h.ticks + ElectionTicks
	default:
		g.requested = g.hard.Term
		g.requests.attempted(h.ticks)
	}
	g.raft.TransferLeader(uint64(g.cfg.Replica))
	h.mark(g)
}

// Campaign starts an election now, as if the leader had fallen silent.
func (g *Group) Campaign() {
	if g.raft != nil && g.failed == nil && !g.closed {
		if err := g.raft.Campaign(); err != nil {
			g.host.cfg.Log.Debug("cannot start an election", "group", g.cfg.Group, "err", err)
		}
		g.host.mark(g)
	}
}

// Truncate removes log entries up to and including index. The caller guarantees that they are
// durably applied here (L7). done, if not nil, is called once the truncation is durable.
func (g *Group) Truncate(index uint64, done func(error)) {
	if done == nil {
		done = func(error) {}
	}
	term, ok := g.term(index)
	if g.failed != nil || g.closed || !ok || index > g.applied.Index || index < g.cfg.Log.FirstIndex() {
		g.host.loop.Post(func() { done(g.failed) })
		return
	}
	g.append(LogWrite{Truncate: &EntryID{Index: index, Term: term}}, &logWrite{done: done})
}

// Close closes the replica. Pending proposals complete with StatusDropped, and pending reads complete
// with ok == false. The replica's log and state are left unchanged.
func (g *Group) Close() {
	if g.closed {
		return
	}
	g.closed = true
	g.dropAll()
	g.release()
	g.host.remove(g)
}

// fail halts the replica.
func (g *Group) fail(err error) {
	if g.failed != nil || g.closed {
		return
	}
	g.failed = err
	g.host.cfg.Log.Warn("the replica has stopped", "group", g.cfg.Group, "replica", g.cfg.Replica, "err", err)
	g.dropAll()
	if !g.diverged() { // Force needs the tail
		g.release()
	}
	if g.cfg.Failed != nil {
		g.host.loop.Post(func() { g.cfg.Failed(g, err) })
	}
}

func (g *Group) dropAll() {
	g.refuseQueue(wire.StatusDropped)
	g.dropPending()
}

func (g *Group) refuseQueue(why wire.Status) {
	queue := g.queue
	g.queue = nil
	for _, pr := range queue {
		g.host.proposed -= pr.bytes
		g.refuse(pr, why)
	}
}

// dropPending fails the pending proposals and reads, and discards the state that only a leader keeps.
func (g *Group) dropPending() {
	g.changing = 0
	pending := g.pending
	g.pending = nil
	for _, pr := range pending {
		g.end(pr, wire.ApplyResult{}, wire.StatusDropped)
	}
	for _, list := range []*[]readIndexRequest{&g.reading, &g.confirmed, &g.requestReads} {
		reads := *list
		*list = nil
		for _, r := range reads {
			g.host.respond(deferredResult{read: r.done})
		}
	}
	for _, f := range g.followers {
		g.forget(f)
	}
	g.followers = nil
}

// end answers a proposal that Raft accepted. The tail owns its payload.
func (g *Group) end(pr proposal, res wire.ApplyResult, st wire.Status) {
	g.host.proposed -= pr.bytes
	g.host.respond(deferredResult{done: pr.done, result: res, status: st})
}

func (g *Group) release() {
	for id, e := range g.staged {
		e.release()
		delete(g.staged, id)
	}
	g.tail.cut(g.tail.first)
	for _, w := range g.windows {
		g.host.dropWindow(w)
	}
	g.windows = nil
}

// tick handles one tick of the host. It passes ticks on to Raft only when Raft has something to do, because
// with hundreds of idle groups, ticking Raft would be most of a node's work. A follower that hears from its
// leader has nothing to do before the shortest election time-out, and a leader has nothing to do between two
// heartbeats. All leaders of a node send heartbeats at the same tick, so that one message carries them all.
func (g *Group) tick() {
	if g.handover.to != 0 {
		g.host.mark(g)
	}
	if g.poorlyLinked() {
		g.yield()
	}
	now := g.host.ticks
	switch {
	case g.role == raft.StateFollower && now-g.heard < ElectionTicks, g.raft == nil, g.failed != nil:
		return
	case g.role == raft.StateLeader && now%HeartbeatTicks != 0 && !g.conf.joint():
		return
	case g.alone():
		g.notified = now
		return
	}
	g.passTime()
	g.watchOffers()
	g.leaveJoint()
	if g.raft.HasReady() {
		g.host.mark(g)
	}
}

// passTime gives Raft the ticks that were held back. A leader's clock advances only up to the last
// common heartbeat tick. Otherwise a message between two heartbeats would shift this group's
// heartbeats, and followers could wait up to seven ticks for one.
func (g *Group) passTime() {
	now := g.host.ticks
	if g.role == raft.StateLeader && !g.conf.joint() {
		now -= now % HeartbeatTicks
	}
	for ; g.notified < now; g.notified++ {
		g.raft.Tick()
	}
}

// alone reports whether the replica leads and is the only member, so that no heartbeats are needed.
func (g *Group) alone() bool { return g.role == raft.StateLeader && len(g.conf.Members) == 1 }

// step passes a message from another replica to Raft.
func (g *Group) step(m *pb.Message) {
	if t := m.GetType(); (t == pb.MsgHeartbeat || t == pb.MsgApp) && m.GetTerm() >= g.hard.Term {
		g.notified, g.heard = g.host.ticks, g.host.ticks // the election time-out starts again here
	} else {
		g.passTime()
	}
	err := g.raft.Step(m)
	if err != nil && !errors.Is(err, raft.ErrProposalDropped) && !errors.Is(err, raft.ErrStepPeerNotFound) {
		g.host.cfg.Log.Debug("raft refuses a message", "group", g.cfg.Group, "replica", m.GetFrom(),
			"text", m.GetType(), "err", err)
	}
	g.host.mark(g)
}
