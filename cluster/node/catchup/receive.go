package catchup

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Limits for filling this node's replicas from others (C3).
const (
	// maxInstalls bounds the copies that run on a disk at once. Others wait their turn. Copies on a
	// disk that hangs keep counting against this limit until the disk recovers.
	maxInstalls = 2
	// copyChunks bounds the chunks that are replaced in one batch.
	copyChunks = 8
	// viewBatches is how many batches should fit into the life of a view. An incomplete batch is lost with its view.
	viewBatches = 4
	// copyCalls bounds the requests for data in flight, of 1 MiB each.
	copyCalls = 4
	// copyTimeout is the timeout of a request, including any delay from the sender's rate limit.
	copyTimeout = 10 * time.Second
	// copyPause is the pause between two attempts. It grows with the number of failed attempts, up to
	// maxCopyPauses * copyPause. A pausing copy does not count against maxInstalls, so the copy of another
	// replica can start.
	copyPause     = 500 * time.Millisecond
	maxCopyPauses = 4
	// spaceTimeout is how long an attempt waits for room on the disk. The next attempt gets a newer
	// view, in which more data may have been deleted.
	spaceTimeout = time.Minute
)

// Receiver holds the copies that this node's replicas are receiving or waiting for.
type Receiver struct {
	cfg      Config
	stopping bool
	all      map[block.GroupID]*replicaInstall
	active   map[Disk]int // number of running copies
	calls    map[uint64]*pendingCall
	last     uint64
	ended    map[block.GroupID]endedCopy
}

// NewReceiver returns a Receiver without copies.
func NewReceiver(cfg Config) *Receiver {
	return &Receiver{cfg: cfg, all: make(map[block.GroupID]*replicaInstall), active: make(map[Disk]int),
		calls: make(map[uint64]*pendingCall), ended: make(map[block.GroupID]endedCopy)}
}

// Fills reports whether a replica of the group is being filled, or is waiting to be filled.
func (rc *Receiver) Fills(g block.GroupID) bool { return rc.all[g] != nil }

// Uses reports whether a copy is running on the disk.
func (rc *Receiver) Uses(d Disk) bool { return rc.active[d] > 0 }

// Demand ends the current attempts of all copies. Later attempts need a view at the given index or
// later. Demand is meant for tests.
func (rc *Receiver) Demand(index uint64) {
	for _, id := range slices.Sorted(maps.Keys(rc.all)) {
		in := rc.all[id]
		in.at = index
		in.failIf(in.attempt, "another view is demanded")
	}
}

// pendingCall is a request that waits for its answer.
type pendingCall struct {
	in    *replicaInstall
	timer loop.Timer
	done  func(*wire.CopyResponse, *payload.Buf)
}

// replicaInstall brings one replica up to the state of another one. The replica is closed meanwhile. Once part
// of its state has been replaced, it stays closed until a copy is complete, however many attempts,
// views and restarts that takes.
//
// An attempt is a chain of steps, each of which starts the next. It ends in finish or in failIf.
// After a failure the next attempt uses another sender.
type replicaInstall struct {
	receiver *Receiver
	rep      Replica
	at       uint64         // the index that a view has to reach
	prefer   block.NodeID   // the node to ask first, if known
	turn     int            // number of failed attempts
	attempt  uint64         // identifies the current attempt, so that steps of an older one stop
	active   bool           // running: counts against the disk's maxInstalls
	resting  bool           // between two attempts; other copies may run
	unable   int            // consecutive refusals by replicas that have not reached index in.at
	full     clock.Instant  // when this attempt began to wait for room; 0: it is not waiting
	sender   transport.Peer // of this attempt
	from     block.NodeID
	view     uint64
	copy     *index.Copy
	working  bool // a job of the copy, or a write of its data, is under way
	pending  int  // requests of this step, and writes of the data they returned
	next     int  // index in copy.Needs of the next data to request
	batch    int  // limit on the blocks that one batch fetches; 0 until a sender has closed a view
	pacing   copyPacing
	bytes    int64
	total    int64  // approximate size of the view's data
	trouble  string // why the last attempt stopped, as logged
}

// Behind handles a leader's report that a replica lacks entries which the log no longer holds.
func (rc *Receiver) Behind(rep Replica, leader block.NodeID, at uint64) {
	if rc.stopping || rc.all[rep.Key().Group] != nil || rc.active[rep.Disk()] >= maxInstalls {
		return // the leader will repeat its report
	}
	rc.Start(rep, leader, at)
}

// Start closes a replica, and begins or resumes filling it. The sender's view must have reached the Raft
// index given by at. The node given by leader is asked first, unless it is 0.
func (rc *Receiver) Start(rep Replica, leader block.NodeID, at uint64) {
	if rc.all[rep.Key().Group] != nil {
		return
	}
	in := &replicaInstall{receiver: rc, rep: rep, prefer: leader, at: at, pacing: copyPacing{urgency: rc.urgency(rep)}}
	if target, mixed := rep.State().Installing(); mixed {
		in.at = max(in.at, target)
	}
	rc.all[rep.Key().Group] = in
	rc.cfg.Counters.Copies++
	rep.Logger().Info("filling a replica from another one, since the log no longer reaches back to it", "index", in.at)
	rep.Close()
	rc.launch()
}

// launch starts waiting copies, as far as the limit allows.
func (rc *Receiver) launch() {
	for !rc.stopping {
		in := rc.next()
		if in == nil {
			return
		}
		in.active = true
		rc.active[in.rep.Disk()]++
		in.drain()
	}
}

// next returns the copy to start next, or nil: the one with the fewest failures, among those whose
// disk runs fewer than maxInstalls copies.
func (rc *Receiver) next() (first *replicaInstall) {
	for _, id := range slices.Sorted(maps.Keys(rc.all)) {
		if in := rc.all[id]; !in.active && !in.resting && rc.active[in.rep.Disk()] < maxInstalls &&
			(first == nil || in.turn < first.turn) {
			first = in
		}
	}
	return first
}

// rest makes a failed copy pause, so that others can run.
func (rc *Receiver) rest(in *replicaInstall) {
	in.resting = true
	rc.pass(in)
	attempt := in.attempt
	rc.cfg.Loop.After(copyPause*time.Duration(min(in.turn, maxCopyPauses)), func() {
		if in.attempt == attempt {
			in.resting = false
			rc.launch()
		}
	})
}

// Cancel ends a copy before it is complete, because its replica or its disk is going away.
func (rc *Receiver) Cancel(rep Replica) {
	in := rc.all[rep.Key().Group]
	if in == nil || in.rep != rep {
		return
	}
	in.end()
	rc.remove(in)
}

func (rc *Receiver) remove(in *replicaInstall) {
	delete(rc.all, in.rep.Key().Group)
	rc.pass(in)
}

// pass stops counting a copy against maxInstalls, so that the next copy can start.
func (rc *Receiver) pass(in *replicaInstall) {
	if in.active {
		in.active = false
		rc.active[in.rep.Disk()]--
	}
	rc.cfg.Loop.Defer(rc.launch)
}

// Stop cancels all copies, and prevents new ones.
func (rc *Receiver) Stop() {
	rc.stopping = true
	for _, id := range slices.Sorted(maps.Keys(rc.all)) {
		rc.Cancel(rc.all[id].rep)
	}
}

// Lost handles the loss of a connection to a node. Requests and answers may have been lost with it.
func (rc *Receiver) Lost(node block.NodeID) {
	for _, id := range slices.Sorted(maps.Keys(rc.all)) {
		if in := rc.all[id]; in.from == node && in.sender != nil {
			in.failIf(in.attempt, "the connection is gone")
		}
	}
}

// OnResponse handles the answer to a request, and releases m.
func (rc *Receiver) OnResponse(m transport.Message) {
	a := new(wire.CopyResponse)
	if wire.DecodeCopyResponse(m.Header, a) != nil || rc.calls[a.ID] == nil {
		m.Release()
		return
	}
	q := rc.calls[a.ID]
	delete(rc.calls, a.ID)
	q.timer.Stop()
	var buf *payload.Buf
	if len(m.Payloads) == 1 {
		buf, m.Payloads = m.Payloads[0], nil
	}
	m.Release()
	q.done(a, buf)
}

// call sends a request. If the attempt is still running when the answer arrives, done is called with
// it and takes over the payload. A missing answer, or any status other than CopyOK, ends the
// attempt.
func (in *replicaInstall) call(q *wire.CopyRequest, done func(*wire.CopyResponse, *payload.Buf)) {
	rc := in.receiver
	rc.last++
	q.ID, q.Group, q.View = rc.last, in.rep.Key().Group, in.view
	attempt := in.attempt
	w := &pendingCall{in: in}
	w.timer = rc.cfg.Loop.After(copyTimeout, func() {
		delete(rc.calls, q.ID)
		in.failIf(attempt, "no answer within %v", copyTimeout)
	})
	w.done = func(a *wire.CopyResponse, buf *payload.Buf) {
		switch {
		case in.attempt != attempt:
		case a.Status != wire.CopyOK:
			switch a.Status {
			case wire.CopyUnable:
				in.unable++
			case wire.CopyGone:
				in.batch = max(1, int(in.bytes/block.Size/viewBatches))
			}
			in.failIf(attempt, "refused with status %d", a.Status)
		default:
			done(a, buf)
			return
		}
		drop(buf)
	}
	rc.calls[q.ID] = w
	if !in.sender.Send(transport.Data, transport.Message{Type: transport.TypeCopy,
		Header: wire.AppendCopyRequest(nil, q)}) {
		rc.cfg.Loop.Post(func() { in.failIf(attempt, "the connection is gone") })
	}
}

// end releases the attempt's resources. If one of its jobs is still running, the next attempt waits for
// that job.
func (in *replicaInstall) end() {
	in.attempt++
	in.next, in.pending, in.full = 0, 0, 0
	in.pacing.reset()
	rc := in.receiver
	for _, id := range slices.Sorted(maps.Keys(rc.calls)) {
		if q := rc.calls[id]; q.in == in {
			q.timer.Stop()
			delete(rc.calls, id)
		}
	}
	if in.view != 0 && in.sender != nil {
		q := wire.CopyRequest{Kind: wire.CopyClose, Group: in.rep.Key().Group, View: in.view}
		in.sender.Send(transport.Data, transport.Message{Type: transport.TypeCopy,
			Header: wire.AppendCopyRequest(nil, &q)})
	}
	in.view, in.sender = 0, nil
	if c := in.copy; c != nil && !in.working {
		c.Abandon()
	}
	in.copy = nil
}

// failIf ends an attempt if it is still running, and schedules the next one. If nothing has been
// changed yet, it instead reopens the replica, which may then catch up from the log.
func (in *replicaInstall) failIf(attempt uint64, format string, args ...any) {
	rc, rep := in.receiver, in.rep
	if in.attempt != attempt || rc.all[rep.Key().Group] != in {
		return
	}
	rc.cfg.Counters.CopyFailures++
	if why := fmt.Sprintf(format, args...); why != in.trouble {
		in.trouble = why
		rep.Logger().Warn("filling a replica was interrupted; it is tried again", "peer", in.from, "err", why)
	}
	in.end()
	in.prefer = 0
	in.turn++
	if _, mixed := rep.State().Installing(); !mixed && !in.working {
		rc.remove(in)
		rep.Open()
		return
	}
	rc.rest(in)
}

// over reports whether the steps of an attempt must stop.
func (in *replicaInstall) over(attempt uint64) bool {
	return in.attempt != attempt || in.rep.Disk().Failed() || in.receiver.stopping
}

// whenDrained runs fn once the replica has no changes left in memory and no index job in flight. It starts
// checkpoints as needed. If whole is true, it also waits until State().Unmerged() is false.
func (in *replicaInstall) whenDrained(whole bool, fn func()) {
	rep := in.rep
	ready := rep.State().Drained() && !(whole && rep.State().Unmerged())
	switch {
	case in.over(in.attempt):
	case in.working:
		in.later(func() { in.whenDrained(whole, fn) })
	case ready:
		fn()
	default:
		in.save(rep.Checkpoint, func() { in.whenDrained(whole, fn) })
	}
}

// save runs a checkpoint or a flush once the disk is idle, and then fn, unless the attempt is over.
func (in *replicaInstall) save(job func(done func(error)), fn func()) {
	attempt := in.attempt
	in.rep.Disk().WhenIdle(func() {
		if in.over(attempt) {
			return
		}
		job(func(err error) {
			if err == nil && !in.over(attempt) {
				fn()
			}
		})
	})
}

// later runs fn at the next tick of upkeep, if the attempt is still running.
func (in *replicaInstall) later(fn func()) {
	attempt := in.attempt
	in.receiver.cfg.Loop.After(in.receiver.cfg.Maintenance, func() {
		if !in.over(attempt) {
			fn()
		}
	})
}

// drain makes all applied entries durable. The resulting state is the starting point of the copy, which rule
// C3 calls M. drain then calls in.open.
func (in *replicaInstall) drain() {
	if _, mixed := in.rep.State().Installing(); mixed {
		in.whenDrained(false, in.open)
		return
	}
	in.whenDrained(true, func() {
		applied, _ := in.rep.State().Applied()
		if in.rep.State().DurablyApplied() == applied {
			in.open()
			return
		}
		in.save(in.rep.Disk().Flush, in.open)
	})
}

// open asks another replica for a view of its state.
func (in *replicaInstall) open() {
	rc, attempt := in.receiver, in.attempt
	ids := in.rep.Others(in.prefer) // each attempt starts with a different replica
	if len(ids) == 0 {
		in.failIf(attempt, "no other replica is known")
		return
	}
	if in.unable >= len(ids) {
		// The replicas that had reached index in.at are unavailable, perhaps for good. The remaining
		// replicas may need this one for a majority, so accept their older state.
		in.at, _ = in.rep.State().Applied()
	}
	in.from = ids[in.turn%len(ids)]
	if in.sender = rc.cfg.Node.Peer(in.from); in.sender == nil {
		in.failIf(attempt, "its address is not known")
		return
	}
	in.call(&wire.CopyRequest{Kind: wire.CopyOpen, Replica: in.rep.Key().Replica, At: in.at},
		func(a *wire.CopyResponse, buf *payload.Buf) {
			drop(buf)
			in.unable = 0
			in.view, in.total, in.bytes = a.View, int64(a.Bytes), 0
			in.copy = in.rep.State().NewCopy()
			from, to := index.HeadRange()
			in.scan(from, to, in.copy.Head, in.head)
		})
}

func drop(buf *payload.Buf) {
	if buf != nil {
		buf.Release()
	}
}

// scan requests all records of a range, page by page, and then calls done.
func (in *replicaInstall) scan(from, to []byte, take func([]index.Record) error, done func()) {
	attempt := in.attempt
	in.call(&wire.CopyRequest{Kind: wire.CopyScan, From: from, To: to}, func(a *wire.CopyResponse, buf *payload.Buf) {
		drop(buf)
		recs := make([]index.Record, len(a.Records))
		for i, r := range a.Records {
			recs[i] = index.Record(r)
		}
		switch err := take(recs); {
		case err != nil:
			in.failIf(attempt, "%v", err)
		case a.Next == nil:
			done()
		case len(recs) == 0:
			in.failIf(attempt, "a page without records")
		default:
			in.scan(a.Next, to, take, done)
		}
	})
}

// head checks that the view is recent enough and includes this replica as a member.
func (in *replicaInstall) head() {
	attempt := in.attempt
	at, _, members, err := in.copy.HeadDone()
	if err == nil {
		var conf raftgroup.Conf
		if conf, err = raftgroup.DecodeConf(members); err == nil {
			if _, ok := conf.NodeOf(in.rep.Key().Replica); !ok {
				err = block.Errorf(block.Unavailable, "its members at %d are without this replica", at)
			}
		}
	}
	if err == nil && at < in.at {
		err = block.Errorf(block.Unavailable, "its view is at %d, it has to be at %d", at, in.at)
	}
	if err != nil {
		in.failIf(attempt, "%v", err)
		return
	}
	from, to := index.TableRange()
	in.scan(from, to, in.copy.Table, func() {
		in.copy.TableDone()
		in.whenDrained(false, func() { in.run(in.copy.Begin(), in.chunks) })
	})
}

// run runs a job of the copy. An error takes the disk out of use (L8).
func (in *replicaInstall) run(job *index.Job, done func()) {
	attempt, c := in.attempt, in.copy
	in.working = true
	in.rep.Disk().Background(job, func(err error) {
		in.working = false
		switch {
		case err != nil:
		case in.attempt != attempt:
			c.Abandon()
		case !in.over(attempt):
			done()
		}
	})
}

// chunks continues with the next few chunks.
func (in *replicaInstall) chunks() {
	c, attempt := in.copy, in.attempt
	ids := c.Next(copyChunks)
	done, total := c.Chunks()
	in.pacing.progress(in.receiver.cfg.Loop.Now(), done, total)
	if c.Ended() {
		in.whenDrained(false, in.finish)
		return
	}
	in.pending = len(ids) + 1
	arrived := func() {
		if in.pending--; in.pending == 0 && !in.over(attempt) {
			in.whenDrained(false, func() { in.run(c.Compare(), in.fetch) })
		}
	}
	for _, id := range ids {
		from, to := id.Range()
		in.scan(from, to, func(recs []index.Record) error { return c.Extents(id, recs) }, arrived)
	}
	arrived()
}

// fetch requests the data that the chunks lack.
func (in *replicaInstall) fetch() {
	if in.batch > 0 {
		in.copy.Shorten(in.batch)
	}
	in.next, in.pending = 0, 0
	in.fetchMore()
}

func (in *replicaInstall) fetchMore() {
	c, attempt := in.copy, in.attempt
	needs := c.Needs()
	for in.next < len(needs) && in.pending < copyCalls {
		if !in.rep.Disk().SpaceForCopy() {
			in.awaitSpace()
			return
		}
		if in.full = 0; in.yields() {
			return
		}
		from, blocks := in.next, 0
		q := &wire.CopyRequest{Kind: wire.CopyData}
		for in.next < len(needs) && len(q.Runs) < wire.MaxCopyRuns &&
			blocks+len(needs[in.next].Record.CRCs) <= wire.MaxCopyBlocks {
			need := &needs[in.next]
			q.Runs = append(q.Runs, wire.CopyRun{Key: need.Key, Skip: need.Skip, Count: uint8(len(need.Record.CRCs))})
			blocks += len(need.Record.CRCs)
			in.next++
		}
		part := needs[from:in.next]
		in.pending++
		in.account()
		in.call(q, func(a *wire.CopyResponse, buf *payload.Buf) {
			in.pacing.offered = a.Bytes
			in.store(part, blocks, buf)
		})
	}
	if in.pending == 0 && in.next == len(needs) && !in.over(attempt) {
		in.whenDrained(false, func() { in.run(c.Replace(), in.chunks) })
	}
}

// awaitSpace resumes fetching when there is room.
func (in *replicaInstall) awaitSpace() {
	now := in.receiver.cfg.Loop.Now()
	in.rep.Disk().NeedSpace()
	if in.full == 0 {
		in.full = now
	}
	switch {
	case in.pending > 0: // the next answer checks again
	case now.Sub(in.full) >= spaceTimeout:
		in.failIf(in.attempt, "its disk has no room")
	default:
		in.later(in.fetchMore)
	}
}

// store checks the received data and writes it to the disk.
func (in *replicaInstall) store(part []index.Need, blocks int, buf *payload.Buf) {
	rc, c, attempt := in.receiver, in.copy, in.attempt
	if buf == nil || buf.Len() != blocks*block.Size {
		drop(buf)
		in.failIf(attempt, "data that was not asked for")
		return
	}
	moves := make([]seglog.Move, len(part))
	bytes := buf.Bytes()
	for i := range part {
		moves[i].Record = part[i].Record
		size := len(part[i].Record.CRCs) * block.Size
		if block.FirstBadCRC(part[i].Record.CRCs, bytes[:size]) >= 0 {
			buf.Release()
			rc.cfg.Counters.CopyCorrupt++
			in.failIf(attempt, "blocks that fail their checksums (volume %v, chunk %d)",
				part[i].Record.Volume, part[i].Record.Chunk)
			return
		}
		bytes = bytes[size:]
	}
	placed := 0
	in.rep.Disk().Log().Store(moves, buf.Bytes(), func(ms []seglog.Move) {
		for i := range ms {
			if in.attempt == attempt {
				c.Placed(&part[placed], 0, len(ms[i].CRCs), ms[i].To)
			}
			placed++
		}
	}, rc.cfg.Node.NodeErr(func(err error) {
		buf.Release()
		if err != nil || in.over(attempt) {
			return
		}
		rc.cfg.Counters.CopyBytesIn += uint64(blocks * block.Size)
		in.bytes += int64(blocks * block.Size)
		in.pending--
		in.account()
		in.fetchMore()
	}))
}

// finish runs after all chunks are copied. It takes over the rest of the replica's state from the view, and
// opens the replica once that state is durable. If the replica opened earlier, a crash could leave a gap
// between its state and the start of its log, and by then no other replica might be left to fill the gap.
func (in *replicaInstall) finish() {
	rep, rc := in.rep, in.receiver
	in.run(in.copy.Finish(), func() {
		_, total := in.copy.Chunks()
		in.copy = nil
		in.end()
		in.save(rep.Disk().Flush, func() {
			applied, _ := rep.State().Applied()
			rc.cfg.Counters.CopiesDone++
			rc.ended[rep.Key().Group] = endedCopy{rc.cfg.Loop.Now(), in.pacing.urgency}
			rep.Logger().Info("a replica has been filled",
				"peer", in.from, "index", applied, "chunks", total, "bytes", in.bytes)
			rc.remove(in)
			rep.Filled()
			rep.Open()
		})
	})
}
