package node

import (
	"container/heap"
	"errors"
	"log/slog"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/payload"
)

// maxWait is how long a read waits for its token. After that, the read is answered "not ready", so that
// its gateway asks another replica.
const maxWait = time.Second

// replica is one replica on this node: its state, its log and, once it is acknowledged and
// recovered, its membership in the group.
type replica struct {
	node  *Node
	disk  *disk
	key   seglog.ReplicaKey
	state *index.Replica

	opening   bool
	suspended bool             // closed until its disk resumes
	group     *raftgroup.Group // nil until open
	halted    error            // why it could not be opened

	waiting tokenWaiters
	waking  bool
	// dirtySince is the time of the oldest apply that is not in a checkpoint yet.
	dirtySince clock.Instant
	dirty      bool

	// behind is a log index that some member still lacked at the time behindSince. It is 0 if no member was
	// lagging (see truncatable).
	behind      uint64
	behindSince clock.Instant

	// silentSince is when this replica, while open, last lost track of its group's leader. It is 0 while a
	// leader is known. patience is how long the replica waits for a leader before it gives up the seat
	// (activereplica.go).
	silentSince clock.Instant
	timeout     time.Duration

	// audit is set while the replica is about to become the only one (shrink.go).
	audit *replicaAudit

	raising bool // the group's feature level is being raised
	values  map[block.VolumeID]knownValue
	disks   []block.DiskID // disks of all the group's replicas; nil until replicaTasks.disksOf fills it in
	// agreed is the Raft index of the group's membership (Conf.Index) when that membership was last found to
	// match the catalog. It is reset to 0 when the catalog's entry changes, so that the two are compared
	// again (reconcile.go).
	agreed uint64
	// forcedAt is the index of the last forced change of members in this process, or 0 (rescue.go).
	forcedAt uint64
}

// knownValue caches the fields that the node needs from a volume's catalog entry. The group keeps an encoded
// copy of that entry in VolumeRecord.VolumeValue (S8). The copy is decoded again only when the record's epoch
// or settings counter changes.
type knownValue struct {
	epoch    block.Epoch
	settings block.SettingsCounter
	layout   block.LayoutVersion
	spans    uint64 // meta.VolumeMeta.LayoutSum
	policy   volumePolicy
}

func newReplica(d *disk, state *index.Replica) *replica {
	return &replica{node: d.node, disk: d, key: state.Key(), state: state, values: make(map[block.VolumeID]knownValue)}
}

// Key, State and Group are accessors for the subpackages catchup, cold and maintenance.
func (rep *replica) Key() seglog.ReplicaKey  { return rep.key }
func (rep *replica) State() *index.Replica   { return rep.state }
func (rep *replica) Group() *raftgroup.Group { return rep.group }

func (rep *replica) IsOpen() bool  { return rep.group != nil }
func (rep *replica) Opening() bool { return rep.opening }
func (rep *replica) leading() bool { return rep.group != nil && rep.group.Leading() }

// wasOpen reports, from what is on the disk, whether the replica has ever been open. If so, it was
// acknowledged (see orders). It returns false for a replica that is being removed.
func (rep *replica) wasOpen() bool {
	if rep.disk.log.Replica(rep.key) == nil {
		return false
	}
	applied, _ := rep.state.Applied()
	return applied > raftgroup.InitialIndex || rep.log().HardState().Term > raftgroup.InitialTerm
}

// blank reports whether the replica has received nothing since it was created. Such a replica has
// acknowledged no entry, so no leader has made it a voter.
func (rep *replica) blank() bool {
	log := rep.disk.log.Replica(rep.key)
	if log == nil {
		return false
	}
	applied, _ := rep.state.Applied()
	_, mixed := rep.state.Installing()
	return !mixed && applied == raftgroup.InitialIndex && log.LastIndex() == raftgroup.InitialIndex
}

func (rep *replica) log() replicaLog { return replicaLog{rep.disk.log.Replica(rep.key)} }

// Open brings the replica into its group. It may be called repeatedly.
func (rep *replica) Open() {
	n := rep.node
	if rep.opening || rep.group != nil || rep.halted != nil || rep.disk.failed != nil || n.stopping ||
		n.replicas[rep.key.Group] != rep {
		return
	}
	if rep.suspended = rep.mustSuspend(); rep.suspended {
		return
	}
	if _, mixed := rep.state.Installing(); mixed || n.receiver.Fills(rep.key.Group) {
		n.receiver.Start(rep, 0, 0)
		return
	}
	if l := rep.disk.log.Replica(rep.key); l.Durable() < l.LastIndex() || rep.forcing() {
		n.loop.After(n.cfg.Pace.Maintenance, rep.Open) // its last writes before it was closed are not durable yet
		return
	}
	rep.opening = true
	rep.disk.host.Open(raftgroup.GroupConfig{
		Group: rep.key.Group, Replica: rep.key.Replica, Disk: rep.disk.id, Log: rep.log(), Loop: rep.disk.loop,
		State: stateMachine{rep}, Diverged: rep.diverged(),
		Behind: func(g *raftgroup.Group, leader block.NodeID, at raftgroup.EntryID) {
			n.onNodeLoop(func() {
				// It may have been closed meanwhile, perhaps for good. On a starved disk the copy could not end, and
				// would leave a replica that neither votes nor serves a rescue (O5).
				if rep.group == g && !rep.disk.starved() {
					n.receiver.Behind(rep, leader, at.Index)
				}
			})
		},
		Failed: func(_ *raftgroup.Group, err error) { n.onNodeLoop(func() { rep.halt(err) }) },
	}, func(g *raftgroup.Group, err error) { n.onNodeLoop(func() { rep.opened(g, err) }) })
}

func (rep *replica) opened(g *raftgroup.Group, err error) {
	n := rep.node
	rep.opening = false
	switch {
	case errors.Is(err, block.Exists):
		// Another replica of the group opened first on this disk. If that replica has lost the seat, it will
		// close, possibly after this call, so retry. If it still holds the seat, the retry does nothing.
		n.loop.After(n.cfg.Pace.Maintenance, rep.Open)
	case err != nil:
		rep.halt(err)
	case rep.disk.failed != nil || n.stopped || n.replicas[rep.key.Group] != rep || rep.halted != nil:
		g.Close()
	default:
		rep.group, rep.agreed = g, 0
		rep.wake()
	}
}

// halt records why the replica has stopped, and checks its group's orders again.
func (rep *replica) halt(err error) {
	rep.halted = err
	if rep.diverged() {
		rep.disk.confine(rep.key, divergedReason, func(error) {})
	}
	rep.Logger().Warn("a replica has stopped", "err", err)
	rep.refuseWaiting()
	rep.node.tasks.follow(rep.key.Group)
}

// Logger returns the node's log with the replica's group, id and disk attached.
func (rep *replica) Logger() *slog.Logger {
	return rep.node.cfg.Log.With("group", rep.key.Group, "replica", rep.key.Replica, "disk", rep.disk.id)
}

// trouble returns the error that has stopped the replica, or nil if there is none.
func (rep *replica) trouble() error {
	if rep.halted == nil && rep.group != nil {
		return rep.group.Err()
	}
	return rep.halted
}

// damaged reports whether the replica's data on the disk cannot be trusted (L4). A replica that
// halted at an unknown command is not damaged (S6).
func (rep *replica) damaged() bool {
	err := rep.trouble()
	return err != nil && block.KindOf(err) == block.Corrupt && !rep.diverged()
}

// quarantine takes a replica that was marked as damaged or lost out of its group.
func (rep *replica) quarantine() {
	if rep.halted == nil {
		rep.halt(block.Errorf(block.Corrupt, "it was found damaged or lost, and is replaced"))
	}
	rep.disk.confine(rep.key, rep.halted.Error(), func(error) {})
	rep.node.receiver.Cancel(rep)
	rep.Close()
}

// retire removes the replica from the seat of its group.
func (rep *replica) retire() {
	n := rep.node
	n.receiver.Cancel(rep)
	n.sender.CloseViews(rep)
	rep.Close()
	n.setActiveReplica(rep.key.Group, nil)
	n.retired[rep.key] = rep
}

// Close ends the replica's part in its group.
func (rep *replica) Close() {
	if rep.group != nil {
		rep.group.Close()
		rep.group = nil
	}
	rep.refuseWaiting()
}

// ReadIndex calls the group's ReadIndex, and runs done on the node's loop.
func (rep *replica) ReadIndex(done func(leads bool)) {
	rep.group.ReadIndex(func(_ uint64, leads bool) { rep.node.onNodeLoop(func() { done(leads) }) })
}

// Propose proposes a command to the replica's group, and runs done on the node's loop. A payload counts
// against the room of the group's disks, as a client's write does.
func (rep *replica) Propose(cmd *wire.Command, p *payload.Buf, done func(wire.ApplyResult, wire.Status)) {
	var disks []block.DiskID
	bytes := int(cmd.PayloadBytes)
	if p != nil {
		disks = rep.node.space.began(rep, cmd.Volume, bytes)
	}
	rep.group.Propose(cmd, p, func(res wire.ApplyResult, st wire.Status) {
		rep.node.onNodeLoop(func() {
			rep.disk.wrote(disks, bytes)
			done(res, st)
		})
	})
}

// LeadsAt reports whether the replica leads a group that has reached a feature level. If the group's
// level is lower, LeadsAt starts to raise it.
func (rep *replica) LeadsAt(level uint32) bool {
	if !rep.leading() || rep.disk.failed != nil {
		return false
	}
	if rep.state.Feature() >= level {
		return true
	}
	if !rep.raising {
		rep.raising = true
		cmd := &wire.Command{Type: wire.CmdFeature, Cluster: rep.node.cfg.Cluster, Feature: level}
		rep.Propose(cmd, nil, func(wire.ApplyResult, wire.Status) { rep.raising = false })
	}
	return false
}

func (rep *replica) version(index uint64) block.Version {
	return block.MakeVersion(rep.state.Era(), index)
}

// Layout returns the newest layout version of a volume that the group knows.
func (rep *replica) Layout(v block.VolumeID) block.LayoutVersion { return rep.known(v).layout }

func (rep *replica) known(v block.VolumeID) knownValue {
	rec, ok := rep.state.Record(v)
	if !ok || len(rec.VolumeValue) == 0 {
		return knownValue{}
	}
	known := rep.values[v]
	if known.epoch == rec.Epoch && known.settings == rec.Settings {
		return known
	}
	known = knownValue{epoch: rec.Epoch, settings: rec.Settings}
	if vm, err := meta.DecodeVolume(meta.KV{Key: meta.VolumeKey(v), Value: rec.VolumeValue}); err == nil {
		known.layout, known.spans, known.policy = vm.Layout, vm.LayoutSum(), policyOf(&vm)
	}
	rep.values[v] = known
	return known
}

// whenApplied serves o once the replica has applied up to the token, which may be at once. It
// refuses o if that takes too long.
func (rep *replica) whenApplied(token block.Version, o *requestOp) {
	if rep.state.AppliedVersion() >= token {
		o.serve()
		return
	}
	heap.Push(&rep.waiting, tokenWaiter{token: token, op: o, since: rep.disk.loop.Now()})
}

// applied is called after each apply.
func (rep *replica) applied() {
	if !rep.dirty {
		rep.dirty, rep.dirtySince = true, rep.disk.loop.Now()
	}
	if len(rep.waiting) > 0 && !rep.waking {
		rep.waking = true
		rep.disk.loop.Defer(rep.wake)
	}
}

func (rep *replica) wake() {
	rep.waking = false
	for len(rep.waiting) > 0 && rep.state.AppliedVersion() >= rep.waiting[0].token {
		heap.Pop(&rep.waiting).(tokenWaiter).op.serve()
	}
}

// expire refuses the reads that have waited too long.
func (rep *replica) expire(now clock.Instant) {
	var kept, late tokenWaiters
	for _, w := range rep.waiting {
		if now.Sub(w.since) >= maxWait {
			late = append(late, w)
		} else {
			kept = append(kept, w)
		}
	}
	if len(late) == 0 {
		return
	}
	heap.Init(&kept)
	rep.waiting = kept
	for _, w := range late {
		w.op.refuse(wire.StatusNotReady, "")
	}
}

func (rep *replica) refuseWaiting() {
	waiting := rep.waiting
	rep.waiting = nil
	for _, w := range waiting {
		w.op.refuse(wire.StatusNotReady, "")
	}
}

func (rep *replica) status() ReplicaStatus {
	log := rep.log()
	applied, _ := rep.state.Applied()
	s := ReplicaStatus{
		Group:          rep.key.Group,
		Replica:        rep.key.Replica,
		Disk:           rep.disk.id,
		Open:           rep.group != nil,
		Applied:        applied,
		DurablyApplied: rep.state.DurablyApplied(),
		LogFirst:       log.FirstIndex(),
		LogLast:        log.LastIndex(),
	}
	if rep.halted != nil {
		s.Failed = rep.halted.Error()
	}
	s.Copy = rep.node.receiver.Status(rep)
	if g := rep.group; g != nil {
		s.Leading, s.Term, s.Committed = g.Leading(), g.Term(), g.Committed()
		s.Leader, _, _ = g.Leader()
	}
	return s
}

// tokenWaiter is a read that waits for its token.
type tokenWaiter struct {
	token block.Version
	op    *requestOp
	since clock.Instant
}

// tokenWaiters is a heap by token.
type tokenWaiters []tokenWaiter

func (h tokenWaiters) Len() int           { return len(h) }
func (h tokenWaiters) Less(i, j int) bool { return h[i].token < h[j].token }
func (h tokenWaiters) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }

// Push implements heap.Interface.
func (h *tokenWaiters) Push(x any) { *h = append(*h, x.(tokenWaiter)) }

// Pop implements heap.Interface.
func (h *tokenWaiters) Pop() any {
	old := *h
	w := old[len(old)-1]
	old[len(old)-1] = tokenWaiter{}
	*h = old[:len(old)-1]
	return w
}

// stateMachine is raftgroup's StateMachine over the index.
type stateMachine struct{ rep *replica }

// Applied implements raftgroup.StateMachine.
func (m stateMachine) Applied() raftgroup.EntryID {
	index, term := m.rep.state.Applied()
	return raftgroup.EntryID{Index: index, Term: term}
}

// Conf implements raftgroup.StateMachine.
func (m stateMachine) Conf() []byte { return m.rep.state.Conf() }

// Apply implements raftgroup.StateMachine.
func (m stateMachine) Apply(id raftgroup.EntryID, cmd *wire.Command) (wire.ApplyResult, error) {
	rep := m.rep
	var at seglog.Location
	if cmd.PayloadBytes > 0 {
		loc, _, ok := rep.disk.log.Replica(rep.key).Locate(id.Index)
		if !ok {
			return wire.ApplyResult{}, block.Errorf(block.Internal,
				"entry %d has a payload that the log does not place", id.Index)
		}
		at = loc
	}
	res, err := rep.state.Apply(id.Index, id.Term, cmd, at)
	if err == nil {
		rep.applied()
	}
	return res, err
}

// ApplyEmpty implements raftgroup.StateMachine.
func (m stateMachine) ApplyEmpty(id raftgroup.EntryID) {
	mustFollow(m.rep.state.ApplyEmpty(id.Index, id.Term))
	m.rep.applied()
}

// ApplyConf implements raftgroup.StateMachine.
func (m stateMachine) ApplyConf(id raftgroup.EntryID, conf []byte) {
	m.rep.disks = nil
	mustFollow(m.rep.state.ApplyConf(id.Index, id.Term, conf))
	m.rep.applied()
}

// mustFollow panics if raftgroup skipped an entry. That is a bug in Firn, and going on would make
// this replica's state differ from the others'.
func mustFollow(err error) {
	if err != nil {
		panic("node: " + err.Error())
	}
}

// views returns all generations at which a volume can be read, ascending.
func (rep *replica) views(v block.VolumeID) []block.Generation {
	return append(rep.state.Views(v), block.GenerationLatest)
}

// Others returns the known nodes of the group's other members. If first is not 0, it comes first.
func (rep *replica) Others(first block.NodeID) []block.NodeID {
	n := rep.node
	var ids []block.NodeID
	add := func(id block.NodeID) {
		if id != 0 && id != n.cfg.ID && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	add(first)
	if g, ok := n.tasks.groups[rep.key.Group]; ok {
		for _, r := range g.Replicas {
			if !r.Dead() {
				add(r.Node)
			}
		}
	}
	if conf, err := raftgroup.DecodeConf(rep.state.Conf()); err == nil {
		for _, m := range conf.Members {
			add(m.Node)
		}
	}
	return ids
}

// Dropped reports whether a query is for a removed snapshot, whose blocks may have been reused.
func (rep *replica) Dropped(q *index.Query) bool {
	rec, _ := rep.state.Record(q.Volume)
	return q.Generation < rec.Generation && !rep.state.Sees(q.Volume, q.Generation)
}
