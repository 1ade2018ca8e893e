package raftgroup

import (
	"log/slog"
	"slices"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Raft timing (C4).
const (
	// Tick is the unit of Raft's time-outs.
	Tick = 50 * time.Millisecond
	// HeartbeatTicks is the interval between heartbeats of an idle leader.
	HeartbeatTicks = 4
	// ElectionTicks is how long a follower waits for a leader before it starts an election. Raft
	// multiplies it by a random factor between one and two.
	ElectionTicks = 10
	// SlowDiskTicks is how long a log write may take before leadership moves off that disk (L8).
	SlowDiskTicks = 10
	// hangTicks is how long a log write may take before it is logged for the operator.
	hangTicks = 100
	// silentTicks is how long a disk of another node may leave appends unacknowledged before they
	// count as lost.
	silentTicks = 20
)

// Limits are the byte budgets of a host. Raft's own limits count only entry data, without payloads.
type Limits struct {
	// ProposedBytes bounds the payload and data of unfinished proposals.
	ProposedBytes int64
	// RetainedBytes bounds durable entries that stay in memory for followers slightly behind.
	RetainedBytes int64
	// InflightBytes bounds unacknowledged data sent to one disk of another node. One message is
	// always allowed.
	InflightBytes int64
	// WindowBytes bounds one log read for a lagging follower. WindowsBytes bounds all such reads
	// held in memory.
	WindowBytes  int
	WindowsBytes int64
}

// DefaultLimits suit a node with a few disks.
var DefaultLimits = Limits{
	ProposedBytes: 128 << 20,
	RetainedBytes: 64 << 20,
	InflightBytes: 32 << 20,
	WindowBytes:   4 << 20,
	WindowsBytes:  64 << 20,
}

// Raft's own limits, in bytes of entry data without payloads.
const (
	maxAppendHeaders      = 64 << 10
	maxUncommittedHeaders = 64 << 20
	maxApplyHeaders       = 1 << 20
	maxInflightAppends    = 256
)

// Config configures a host.
type Config struct {
	Loop   loop.Loop
	Sender Sender
	// Limits: zero fields default to DefaultLimits.
	Limits Limits
	// Hosts is the number of hosts on the node. They share the Limits, and each host also receives
	// the heartbeats that are meant for the others. 0 counts as 1.
	Hosts int
	// Log: nil discards the messages.
	Log *slog.Logger
}

// Host runs the groups of a node, or of one of its disks. Its methods are called on the Loop.
type Host struct {
	cfg    Config
	loop   loop.Loop
	limits Limits
	links  Links

	groups        map[block.GroupID]*Group
	sortedGroups  []*Group // by group id
	disks         []*diskWrites
	lanes         []*diskLane       // by node and disk
	pulses        []*heartbeatBatch // by node
	commitPending []*followerQueue  // followers with an unsent commit index; a timer runs if there are any

	dirty    []*Group
	results  []deferredResult
	spare    []deferredResult // the previous flush's answer array, for reuse
	deferred bool             // a flush is due at the end of this turn
	flushFn  func()           // h.flush, bound once
	ticks    uint64
	timer    loop.Timer

	reads     uint64 // generates ids of ReadIndex batches
	proposed  int64
	retained  evictionQueue
	windowed  int64
	windows   []*logWindow // oldest first
	draining  bool
	drainDone func()
	drainEnd  uint64
	counters  Counters
	headers   transport.Headers
	command   wire.Command                // scratch space for the command being applied
	crcs      [wire.MaxWriteBlocks]uint32 // backs the CRCs of command
	check     wire.Command                // scratch space for the command being validated
	logged    []LogEntry                  // scratch space for the entries of one log write
}

// Counters hold totals since the host started.
type Counters struct {
	Appends     uint64 // writes to logs
	MessagesOut uint64
	Heartbeats  uint64 // messages, each for many groups
	WindowReads uint64 // reads of the log for followers
	ReadErrors  uint64
}

// diskWrites tracks the oldest unfinished write to one disk.
type diskWrites struct {
	id     block.DiskID
	writes []uint64 // the ticks at which writes in flight began
}

// NewHost returns a host without groups. Start it before opening any.
func NewHost(cfg Config) *Host {
	l := cfg.Limits
	d := DefaultLimits
	for _, f := range []struct{ have, or *int64 }{
		{&l.ProposedBytes, &d.ProposedBytes}, {&l.RetainedBytes, &d.RetainedBytes},
		{&l.InflightBytes, &d.InflightBytes}, {&l.WindowsBytes, &d.WindowsBytes},
	} {
		if *f.have == 0 {
			*f.have = *f.or
		}
	}
	if l.WindowBytes == 0 {
		l.WindowBytes = d.WindowBytes
	}
	if n := int64(cfg.Hosts); n > 1 {
		l.ProposedBytes, l.RetainedBytes, l.InflightBytes = l.ProposedBytes/n, l.RetainedBytes/n, l.InflightBytes/n
		l.WindowsBytes = max(l.WindowsBytes/n, int64(l.WindowBytes))
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	h := &Host{cfg: cfg, loop: cfg.Loop, limits: l, groups: make(map[block.GroupID]*Group)}
	h.flushFn = h.flush
	return h
}

// Start starts the ticks.
func (h *Host) Start() {
	if h.timer == nil {
		h.timer = h.loop.After(Tick, h.tick)
	}
}

// Stop closes all groups and stops the ticks. It does not wait for writes in flight; as after a
// crash, they may or may not take effect.
func (h *Host) Stop() {
	if h.timer != nil {
		h.timer.Stop()
	}
	for _, g := range slices.Clone(h.sortedGroups) {
		g.Close()
	}
	for _, p := range h.pulses {
		p.beats = nil
	}
}

// Drain prepares a planned stop: it moves leadership of all groups to other nodes, where a follower
// can take it. It calls done when this is finished, at the latest after two election time-outs. A
// replica that regains leadership later gives it up again.
func (h *Host) Drain(done func()) {
	h.draining, h.drainDone, h.drainEnd = true, done, h.ticks+2*ElectionTicks
	h.drain()
}

func (h *Host) drain() {
	leading := false
	for _, g := range h.sortedGroups {
		if g.Leading() && !g.conf.sole(g.cfg.Replica) {
			g.SendLeaderAway()
			leading = true
		}
	}
	if done := h.drainDone; done != nil && (!leading || h.ticks >= h.drainEnd) {
		h.drainDone = nil
		h.loop.Post(done)
	}
}

// Group returns this node's replica of a group, or nil if it is not open.
func (h *Host) Group(id block.GroupID) *Group { return h.groups[id] }

// Groups returns the open groups by ascending id. The host owns the slice; it is valid until a
// group is opened or closed.
func (h *Host) Groups() []*Group { return h.sortedGroups }

// Counters returns the totals so far.
func (h *Host) Counters() Counters { return h.counters }

// RetainedBytes returns the size of the durable entries kept in memory.
func (h *Host) RetainedBytes() int64 { return h.retained.bytes }

func (h *Host) tick() {
	h.timer = h.loop.After(Tick, h.tick)
	h.ticks++
	for _, g := range h.sortedGroups {
		g.tick()
	}
	for _, d := range h.disks {
		h.watchDisk(d)
	}
	for _, l := range h.lanes {
		h.watchLane(l)
	}
	if h.draining {
		h.drain()
	}
}

// watchDisk moves leadership off a disk whose oldest write takes too long, and lets its replicas apply
// the committed entries that are already durable. It counts ticks of this loop, so that a pause of the
// whole process does not look like a slow disk.
func (h *Host) watchDisk(d *diskWrites) {
	if !d.slow(h.ticks) {
		return
	}
	if d.waits(h.ticks) == hangTicks {
		h.cfg.Log.Warn("a disk hangs or is full: its replicas do not hold what is written until it takes writes again",
			"disk", d.id, "waited", hangTicks*Tick)
	}
	for _, g := range h.sortedGroups {
		if g.disk != d || g.failed != nil {
			continue
		}
		if g.Leading() {
			g.SendLeaderAway()
		}
		g.settle()
	}
}

// slow reports whether the oldest write takes too long.
func (d *diskWrites) slow(now uint64) bool { return d.waits(now) >= SlowDiskTicks }

// waits returns how many ticks ago the oldest unfinished write began, or 0.
func (d *diskWrites) waits(now uint64) uint64 {
	if len(d.writes) == 0 {
		return 0
	}
	return now - d.writes[0]
}

func (h *Host) diskOf(id block.DiskID) *diskWrites {
	for _, d := range h.disks {
		if d.id == id {
			return d
		}
	}
	d := &diskWrites{id: id}
	h.disks = append(h.disks, d)
	return d
}

// mark schedules g to be flushed at the end of the turn.
func (h *Host) mark(g *Group) {
	if g.dirty || g.failed != nil || g.raft == nil {
		return
	}
	g.dirty = true
	h.dirty = append(h.dirty, g)
	h.flushLater()
}

func (h *Host) flushLater() {
	if !h.deferred {
		h.deferred = true
		h.loop.Defer(h.flushFn)
	}
}

// flush processes the groups marked in this turn, then sends the collected heartbeats.
func (h *Host) flush() {
	for i := 0; i < len(h.dirty); i++ {
		g := h.dirty[i]
		h.dirty[i] = nil
		g.dirty = false
		g.flush()
	}
	h.dirty = h.dirty[:0]
	for _, p := range h.pulses {
		h.sendBeats(p)
	}
	h.evict()
	h.deferred = false
	// Callbacks may request more work, which causes another flush in this turn.
	answers := h.results
	h.results = h.spare[:0]
	for i := range answers {
		answers[i].give()
		answers[i] = deferredResult{}
	}
	h.spare = answers
}

// deferredResult is the result of a proposal or read, delivered at the end of a flush.
type deferredResult struct {
	done   func(wire.ApplyResult, wire.Status)
	result wire.ApplyResult
	status wire.Status

	read  func(index uint64, ok bool)
	index uint64
	ok    bool
}

func (a *deferredResult) give() {
	if a.done != nil {
		a.done(a.result, a.status)
	} else {
		a.read(a.index, a.ok)
	}
}

func (h *Host) respond(a deferredResult) {
	h.results = append(h.results, a)
	h.flushLater()
}

// Receive handles a message of TypeRaft or TypeHeartbeat from another node.
func (h *Host) Receive(from block.NodeID, m transport.Message) {
	switch m.Type {
	case transport.TypeRaft:
		h.receiveRaft(from, m)
	case transport.TypeHeartbeat:
		h.receiveBeats(from, m)
		m.Release()
	default:
		m.Release()
	}
}

// Unreachable tells the host that a connection to a node was lost. The last messages sent on that
// connection may have been lost too.
func (h *Host) Unreachable(node block.NodeID) {
	p := h.pulseOf(node)
	p.beats, p.count = nil, 0
	h.lose(func(l *diskLane) bool { return l.node == node })
}

func (h *Host) add(g *Group) {
	h.groups[g.cfg.Group] = g
	i, _ := slices.BinarySearchFunc(h.sortedGroups, g.cfg.Group, func(g *Group, id block.GroupID) int {
		switch {
		case g.cfg.Group < id:
			return -1
		case g.cfg.Group > id:
			return 1
		}
		return 0
	})
	h.sortedGroups = slices.Insert(h.sortedGroups, i, g)
}

func (h *Host) remove(g *Group) {
	delete(h.groups, g.cfg.Group)
	if i := slices.Index(h.sortedGroups, g); i >= 0 {
		h.sortedGroups = slices.Delete(h.sortedGroups, i, i+1)
	}
}
