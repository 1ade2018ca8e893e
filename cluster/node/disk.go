package node

import (
	"cmp"
	"errors"
	"io"
	iofs "io/fs"
	"log/slog"
	"path"
	"slices"
	"sync/atomic"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/maintenance"
	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/ring"
	"firn.io/firn/internal/vfs"
)

// indexDir holds a disk's index store, beside the log's folder.
const indexDir = "index"

// disk is one disk: its log, its index, and the replicas that it holds.
type disk struct {
	node *Node
	// loop is the disk's loop. It has worker pools that serve only this disk. Its callbacks run on the
	// node's loop or, if Config.Wire is set, on a separate one.
	loop     loop.Loop
	host     *raftgroup.Host // of the Raft groups of its replicas
	out      *diskOutbox     // nil if the disk has no loop of its own
	counters *Counters       // totals kept by the disk's loop; the node's counters if the loop is shared

	cfg DiskConfig
	id  block.DiskID
	sb  seglog.Superblock

	dir     vfs.Held // open handle; keeps referring to this folder even if another takes its path
	lock    io.Closer
	device  rawDevice
	reserve *vfs.Reserve
	store   index.Store
	index   *index.DB
	log     *seglog.Log
	ring    *ring.Queue // of clients' reads; nil before the first, and without Config.Ring

	// failed is why the disk is no longer used (L8).
	failed error
	// absent is set if the disk could not be used, but may itself be fine. Once an operator has fixed
	// the cause, a later start may accept the disk. Other nodes treat it as missing, not as failed.
	absent bool
	// corrupt counts checksum failures since the node was opened.
	corrupt uint64
	// unsearched counts searches of the index that were cut short by damage to the index.
	unsearched uint32

	loading   int           // jobs that use the disk now
	loaded    func()        // if set, called once loading has dropped to 0
	writes    proposedBytes // bytes that its replicas have proposed as leaders
	delayed   int64         // payload bytes of writes that are delayed, or being checked
	arrived   atomic.Int64  // bytes of the requests that wait for the disk's loop
	reads     int           // client reads not answered yet
	readBytes int64         // bytes requested by those reads
	working   workingSet

	settled   bool  // the log was told that recovery is over
	saved     int64 // log bytes written when the newest checkpoint began
	busy      bool  // a chain of index jobs is running
	idlers    int   // calls of WhenIdle that wait for its end
	needFlush bool  // the reaper has changed the index's store since the last flush
	needSpace bool  // the log asked for free segments
	requested bool  // the log asked for a checkpoint, which has not begun yet
	short     bool  // the file system had no room at the last check
	filling   bool  // the reserve is being filled
	auditing  bool  // a replica is being read by an audit
	watching  bool  // the folder is being checked
	watched   clock.Instant
	promised  bool  // the operator has configured the capacity
	free      int64 // bytes free in its file system at the last check
	keeps     bool  // its file system may retain overwritten data (copy-on-write)
	// fullSize is what the log may fill while no other program takes its room; 0 for a raw device. spare is what it
	// leaves free if no capacity is configured.
	fullSize, spare int64
	suspension      suspension

	hang    hangDetector
	latency diskLatency
	births  []newReplicaState
	// quarantine lists replicas that must never open again.
	quarantine    quarantineList
	blockRepairer *maintenance.BlockRepairer
	ages          versionAges
	defragmenter  *maintenance.Defragmenter
	scrubber      *maintenance.Scrubber
	ticks         int // upkeep ticks since a lack of space last triggered a checkpoint

	readWait   clock.Stopwatch // runs while there are reads
	clientLoad pace.Load
}

// recover opens the index and the log. The log may have lost entries, or hold some that the index has
// not applied yet. Both cases are handled when the replicas open (L6).
//
// The index need not know segment generations. A segment is reused only when no durable checkpoint
// points into it (L7), so there are no saved live bits of an older generation.
func (d *disk) recover() error {
	n := d.node
	if err := d.quarantine.load(n.cfg.FS, d.cfg.Dir); err != nil {
		return err
	}
	if err := d.ages.load(n.cfg.FS, d.cfg.Dir); err != nil {
		d.logger().Warn("cannot tell how old the disk's data are; they become cold late", "err", err)
	}
	d.loadScrub()
	dir := path.Join(d.cfg.Dir, indexDir)
	err := n.cfg.FS.MkdirAll(dir)
	if err != nil {
		return err
	}
	if d.reserve, err = d.openReserve(); err != nil {
		return err
	}
	if d.store, err = n.cfg.OpenStore(dir, d.reserve); err != nil {
		if d.store, err = d.remakeStore(dir, err); err != nil {
			return err
		}
	}
	if d.index, err = index.Open(d.store, n.cfg.Index); err != nil {
		if block.KindOf(err) == block.Corrupt {
			err = block.Wrap(block.Corrupt, err,
				"open the index in %s: it is damaged; replace the disk, and its replicas are filled from others", dir)
		}
		return err
	}
	if err := d.measure(); err != nil {
		return err
	}
	o := seglog.Options{
		CapacityBytes: d.cfg.CapacityBytes,
		Applied: func(key seglog.ReplicaKey) (seglog.EntryID, bool) {
			state := d.index.Replica(key)
			if state == nil {
				return seglog.EntryID{}, false
			}
			index, term := state.Applied()
			return seglog.EntryID{Index: index, Term: term}, true
		},
		Live:     func(s seglog.SegmentID, _ uint64) bool { return d.index.LiveBlocks(s) > 0 },
		Points:   d.index.Live,
		Known:    d.known(),
		Zeroed:   d.device.fs != nil,
		Parallel: n.cfg.Parallel,
		Failed:   func(err error) { n.onNodeLoop(func() { d.fail(err) }) },
		Log:      d.logger(),
	}
	segments := vfs.NewPool(n.cfg.FS, maxOpenSegments)
	if d.log, err = seglog.Open(segments, d.cfg.Dir, d.sb, o); err != nil && noSpace(err) && d.reserve.Release() {
		d.log, err = seglog.Open(segments, d.cfg.Dir, d.sb, o)
	}
	if err != nil {
		return err
	}
	_ = d.reserve.Fill() // if this fails, it is filled when there is room
	return nil
}

// addReplicas gives the node the replicas that recover has found.
func (d *disk) addReplicas() {
	damaged := make(map[seglog.ReplicaKey]string)
	for _, dm := range d.log.Damaged() {
		damaged[dm.Key] = dm.Reason
	}
	for _, state := range d.index.Replicas() {
		if d.log.Replica(state.Key()) == nil {
			continue // its creation did not finish; the order will be carried out again
		}
		rep := newReplica(d, state)
		if why, bad := damaged[rep.key]; bad {
			rep.halted = block.Errorf(block.Corrupt, "its log is damaged: %s", why)
		} else if why, bad := d.quarantine.list[rep.key]; bad && !rep.diverged() {
			rep.halted = block.Errorf(block.Corrupt, "it is in quarantine: %s", why)
		}
		d.node.addReplica(rep)
	}
}

// known returns the keys of the replicas that the index holds.
func (d *disk) known() (keys []seglog.ReplicaKey) {
	for _, state := range d.index.Replicas() {
		keys = append(keys, state.Key())
	}
	return keys
}

// remakeStore recreates an index that could not be opened, if the disk's log was never written. A crash
// while the index is first created may leave it unusable, but such an index never held any data.
func (d *disk) remakeStore(dir string, why error) (index.Store, error) {
	fs := d.node.cfg.FS
	held, err := seglog.FileBytes(fs, d.cfg.Dir, d.sb)
	if err != nil || held > 0 {
		return nil, why
	}
	d.logger().Info("creating the index was interrupted before the disk was ever used; it is created again", "err", why)
	if err := fs.RemoveAll(dir); err != nil {
		return nil, err
	}
	if err := fs.MkdirAll(dir); err != nil {
		return nil, err
	}
	return d.node.cfg.OpenStore(dir, d.reserve)
}

// If no capacity is configured, the log leaves spareBytes of the file system free, but no more than sparePercent of
// its size. A full file system stops the index and, if it runs in the same process, the metadata store.
const (
	spareBytes   = 4 << 30
	sparePercent = 10 // at most
)

// measure determines how much the log may fill, if no capacity is configured: what its segments
// already take, plus the disk's share of the free space.
func (d *disk) measure() error {
	fs := d.node.cfg.FS
	sp, err := fs.Space(d.cfg.Dir)
	if err != nil {
		return err
	}
	held, err := seglog.FileBytes(fs, d.cfg.Dir, d.sb)
	if err != nil {
		return err
	}
	d.free, d.promised = sp.FreeBytes, d.cfg.CapacityBytes > 0
	if d.device.fs != nil {
		d.cfg.CapacityBytes = d.device.capacity(sp)
		if d.device.limit > sp.TotalBytes {
			d.logger().Warn("the device has less room than the size given for it, which counts only if it grows",
				"bytes", d.device.limit, "room", d.cfg.CapacityBytes)
		}
		return nil
	}
	free := sp.FreeBytes + d.reserve.Held()
	if d.cfg.CapacityBytes > held+free {
		d.logger().Warn("the disk may hold more than its file system has room for, so it may fill up before anything warns of it",
			"bytes", d.cfg.CapacityBytes, "room", held+free)
	}
	if d.promised {
		return d.rememberRoom(held+free, min(d.cfg.CapacityBytes, sp.TotalBytes))
	}
	sharing := int64(max(1, d.cfg.Sharing))
	d.spare = min(spareBytes, sp.TotalBytes*sparePercent/100)
	held += max(0, free-d.spare) / sharing
	// Existing data must stay readable even if other users have filled the rest of the file system.
	d.cfg.CapacityBytes = max(held, min(sp.TotalBytes, seglog.MinBytes(d.sb)))
	return d.rememberRoom(held, (sp.TotalBytes-d.spare)/sharing)
}

// start starts the disk's log, and opens the replicas that were open before the restart.
func (d *disk) start() {
	if d.failed != nil {
		return
	}
	d.log.Start(d.loop, segmentOwner{d})
	d.saved = -d.log.Space().ClaimedBytes // what an earlier process left in the log counts as not checkpointed
	for _, rep := range d.replicas() {
		if rep.wasOpen() {
			rep.Open()
		}
	}
}

// replicas returns the replicas on this disk, in the order of groups.
func (d *disk) replicas() []*replica {
	var out []*replica
	for _, rep := range d.node.sorted() {
		if rep.disk == d {
			out = append(out, rep)
		}
	}
	return out
}

// held returns all replicas on the disk, including retired ones, in the order of group and id.
// Retired replicas are checkpointed and reaped too, since collection moves their blocks like any
// others.
func (d *disk) held() []*replica {
	out := d.replicas()
	seated := len(out)
	for _, rep := range d.node.retired {
		if rep.disk == d {
			out = append(out, rep)
		}
	}
	if len(out) > seated {
		slices.SortFunc(out, func(a, b *replica) int { return a.key.Compare(b.key) })
	}
	return out
}

// newReplicaState is a replica that is being created.
type newReplicaState struct {
	rep  *replica
	done func(*replica, error)
}

// create makes a replica durable: first its state in the index, then its identity in the log. The
// replica exists only once both are durable. Replicas requested at about the same time share one flush.
//
// The log may know a replica that the index does not know. This happens if an earlier process carried
// out the order and the index was then lost. If the log shows that the replica was never open, the
// replica has never voted or acknowledged anything, and create adds its state to the index. Otherwise
// the replica is lost (C1), and done gets an error of kind Corrupt. The same error is returned for a
// replica that was removed.
func (d *disk) create(group block.GroupID, id block.ReplicaID, era uint16, conf []byte, done func(*replica, error)) {
	key := seglog.ReplicaKey{Group: group, Replica: id}
	if d.quarantine.bars(key) {
		done(nil, block.Errorf(block.Corrupt,
			"replica %v was removed from disk %v, and is never made again under that id", key, d.id))
		return
	}
	state := d.index.Replica(key)
	if state == nil {
		if l := d.log.Replica(key); l != nil && !isBlank(l) {
			done(nil, block.Errorf(block.Corrupt, "replica %v has been open, and its state is not on disk %v any more",
				key, d.id))
			return
		}
		var err error
		state, err = d.index.Create(key, index.Creation{Index: raftgroup.InitialIndex, Term: raftgroup.InitialTerm,
			Conf: conf, Era: era})
		if err != nil {
			done(nil, err)
			return
		}
	}
	d.births = append(d.births, newReplicaState{newReplica(d, state), done})
	if len(d.births) == 1 {
		d.node.loop.Defer(func() { d.WhenIdle(d.bear) })
	}
}

// isBlank reports whether a replica's log is unchanged since its creation.
func isBlank(l *seglog.Replica) bool {
	return l.Damaged() == "" && l.HardState().Term <= raftgroup.InitialTerm &&
		l.FirstIndex() == raftgroup.InitialIndex+1 && l.LastIndex() == raftgroup.InitialIndex
}

func (d *disk) bear() {
	births := d.births
	d.births = nil
	end := func(err error) {
		for _, b := range births {
			b.done(nil, err)
		}
	}
	if err := cmp.Or(d.failed, d.node.ending()); err != nil { // a stopping node does not wait for new jobs
		end(err)
		return
	}
	reps := make([]*replica, len(births))
	for i, b := range births {
		reps[i] = b.rep
	}
	d.checkpoint(reps, func(err error) {
		if err != nil {
			end(err)
			return
		}
		for _, b := range births {
			if d.log.Replica(b.rep.key) != nil {
				b.done(b.rep, nil)
				continue
			}
			d.log.Create(b.rep.key, seglog.EntryID{Index: raftgroup.InitialIndex, Term: raftgroup.InitialTerm},
				seglog.HardState{Term: raftgroup.InitialTerm, Commit: raftgroup.InitialIndex},
				d.node.nodeErr(func(err error) { b.done(b.rep, err) }))
		}
	})
}

// logger returns the node's log with the disk's id and folder attached.
func (d *disk) logger() *slog.Logger {
	return d.node.cfg.Log.With("disk", d.id, "folder", d.location())
}

// fail takes the disk out of use for good. Its replicas leave their groups without notice, and the
// disk is marked as failed in its folder and in the metadata store (L8).
func (d *disk) fail(err error) {
	if d.failed != nil {
		return
	}
	n := d.node
	if errors.Is(err, iofs.ErrNotExist) {
		err = block.Wrap(block.Unavailable, err,
			"files of disk %v in %s are gone while it was in use: put another disk in its place, and start the node again",
			d.id, d.cfg.Dir)
	}
	d.failed, d.hang = d.locate(err), hangDetector{}
	d.logger().Error("the disk has failed and is not used any more: replace it", "err", d.failed)
	for _, rep := range d.held() {
		n.receiver.Cancel(rep)
		rep.Close()
		if n.replicas[rep.key.Group] == rep {
			n.setActiveReplica(rep.key.Group, nil)
		}
		delete(n.retired, rep.key)
	}
	fs, dir, sb, reason := n.cfg.FS, d.cfg.Dir, d.sb, err.Error()
	var marked error
	d.loop.Do(loop.DiskWrite, func() { marked = seglog.MarkFailed(fs, dir, sb, reason) }, func() {
		if marked != nil {
			d.logger().Warn("cannot mark the disk as failed", "err", marked)
		}
	})
	n.register.update()
}

// close closes the disk, once nothing is in flight on it.
func (d *disk) close(done func(error)) {
	if d.log == nil {
		d.finishClose(nil, done)
		return
	}
	d.log.Close(d.node.nodeErr(func(err error) { d.finishClose(err, done) }))
}

func (d *disk) finishClose(err error, done func(error)) {
	d.aside(loop.Merge, func() { err = cmp.Or(err, d.abandon()) }, func() {
		if d.failed != nil {
			err = nil // the failure was logged, and may have left a job of the index unfinished
		}
		done(err)
	})
}

// abandon releases everything but the log, whose files are closed when the process ends. It blocks.
func (d *disk) abandon() error {
	err := d.closeIndex()
	if d.lock != nil {
		err = cmp.Or(err, d.lock.Close())
	}
	if d.dir != nil {
		err = cmp.Or(err, d.dir.Close())
	}
	return err
}

func (d *disk) closeIndex() (err error) {
	if d.index != nil {
		err = d.index.Close()
	}
	if d.store != nil {
		err = cmp.Or(err, d.store.Close())
	}
	d.index, d.store = nil, nil
	return err
}

// size returns how many bytes Firn may use.
func (d *disk) size() int64 {
	if d.log == nil {
		return d.cfg.CapacityBytes
	}
	return d.log.Space().TotalBytes
}

const (
	// openSegments is the number of segments that the log writes to: one for new data and one for
	// survivors.
	openSegments = 2
	// reserveSegments is the number of segments that never hold live data permanently: the open
	// ones, and two that the log keeps for truncations and survivors.
	reserveSegments = openSegments + 2
)

// freeSpace returns how many bytes live data and logs may fill. It excludes the reserved segments, even on a
// small disk where they are a large share. Otherwise writes would be admitted and then wait for
// segments that never become free.
func (d *disk) freeSpace() int64 {
	if d.reserve.Short() {
		return 0 // the log may have room, but the index has none
	}
	sp := d.log.Space()
	size := sp.TotalBytes
	if sp.Refused { // other users of the file system have taken the space
		size = min(size, sp.FileBytes)
	}
	return max(0, size-reserveSegments*d.sb.SegmentBytes)
}

// taken returns how many of the bytes of disk.freeSpace are in use (S7). A segment that holds Raft
// entries which are not truncated yet counts in full, because its dead data cannot be collected until they are.
// Blocks that collection has just copied count once, or collecting would make the disk look fuller.
func (d *disk) taken() int64 {
	sp := d.log.Space()
	return max(sp.LiveBytes, sp.HeldBytes-openSegments*d.sb.SegmentBytes) - sp.CopiedBytes
}

// lasting returns how many bytes would remain in use if the log were fully truncated and collected: the
// live data plus the open segments.
func (d *disk) lasting() int64 { return d.log.Space().LiveBytes + openSegments*d.sb.SegmentBytes }

func (d *disk) logCap() int64 {
	return cmp.Or(d.node.cfg.Pace.LogBytes, max(minLogBytes, min(maxLogBytes, d.size()*logPercent/100)))
}

func (d *disk) status() DiskStatus {
	if d.node.stopped { // log and index are being closed
		return DiskStatus{ID: d.id, Dir: d.cfg.Dir}
	}
	s := DiskStatus{ID: d.id, Dir: d.cfg.Dir, SizeBytes: d.size(), Health: d.health()}
	if d.failed != nil {
		s.Failed = d.failed.Error()
		return s
	}
	sp := d.log.Space()
	s.TakenBytes, s.LogBytes, s.LiveBytes = d.taken(), sp.ClaimedBytes, sp.LiveBytes
	s.CorruptSegments = sp.Corrupt
	s.ReserveBytes = d.reserve.Held()
	s.Log = d.log.Stats()
	for _, rep := range d.replicas() {
		s.Replicas++
		s.Pending += rep.state.Pending().Updates
	}
	return s
}
