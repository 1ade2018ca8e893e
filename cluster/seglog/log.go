package seglog

import (
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// Options configure Open.
type Options struct {
	// CapacityBytes bounds the total size of the segments. It must allow for at least 8 segments. The
	// log uses only whole segments, and at most MaxSegments.
	CapacityBytes int64
	// Applied returns the durably applied entry of a replica, from the index, which is opened first.
	// ok is false if the index does not know the replica. The answer determines which damage counts as
	// rot (L2, L4) and where a lost log resumes (L6).
	Applied func(ReplicaKey) (EntryID, bool)
	// Live reports whether the durable index may point into the given generation of a segment (0: any
	// generation). It is called only during Open: for segments whose file is missing or short, or whose head
	// is not valid, and when no segment is free. Nil counts as always true.
	Live func(SegmentID, uint64) bool
	// Points reports whether the durable index points at a block of a segment. It is called only
	// during Open. A block that the index points at was once synced, so it must not be mistaken for a
	// torn write and overwritten (L2). Nil counts as always false.
	Points func(SegmentID, uint16) bool
	// Known lists the replicas in the index. If there are any, the log was used before, so Open fails with
	// kind Corrupt if it finds no state table, instead of starting a new log. If part of the log has rotted,
	// a listed replica that the log lacks counts as damaged (L4).
	Known []ReplicaKey
	// Zeroed means that the first write to allocated space is as fast as later ones, as on a raw device. The log
	// then writes no zeros ahead.
	Zeroed bool
	// Parallel is how many goroutines read the disk during Open and in one ReadEach. With 0 or 1
	// the caller's goroutine does all reads, in a reproducible order.
	Parallel int
	// Failed, if set, is called once, on the Loop, when the disk fails (L8). The disk is already
	// marked as failed.
	Failed func(error)
	// Log should name the disk in each message. Nil discards them.
	Log *slog.Logger
}

// Log is the log of one disk.
//
// Batches have consecutive numbers; w.number is the next one. At most one batch is in flight, so a
// batch's header can state that all earlier ones are durable, and a crash tears at most one batch.
//
// Invariants between turns:
//   - An entry with a place on disk (entryLocation.segment != 0) that is not in the batch in flight is
//     durable, and its segment has a claim for it.
//   - A claim ends only after the write that ends it is durable.
//   - A segment is reused only when it is empty (no claims, nothing live, all its batches older
//     than the newest state table) and no pin holds it.
//   - mu is held while changing anything that Read and ReadBlocks use: the replicas' slots, the
//     list of segments and their files.
type Log struct {
	fs    vfs.FS
	dir   string
	sb    Superblock
	opt   Options
	loop  loop.Loop
	owner Owner

	maxSegments int
	mu          sync.RWMutex
	segs        []*segment // segs[i] has id i+1
	// Running totals, so that Space need not scan every segment:
	counts         [numStates]int         // of segs, by state
	claimed        map[SegmentID]*segment // segments with claims
	claimBlocks    int64                  // over all segments
	corrupt        map[SegmentID]*segment // segments with unreadable headers
	sinceScan      int                    // segments opened or sealed since the last scan of all segments
	replicas       map[ReplicaKey]*Replica
	sortedReplicas []*Replica  // by key
	shut           bool        // the files are closed
	moved          []Move      // moves made by an earlier process; Start passes them to the index
	kept           headerCache // nil once all replicas are open

	w     logWriter
	gc    segmentCollector
	room  roomState
	pins  segmentPins
	idle  idleState
	scrub scrubProgress
	space struct {
		reused  int64
		full    bool // the file system refused a new segment; wait before trying again
		refused bool // the file system had no room for the last segment that was tried
	}
	stats Stats

	backgroundRead atomic.Uint64 // bytes
	damaged        []Damage
	err            error // why the disk failed
}

// Err returns why the disk failed or was closed, or nil while it works.
func (l *Log) Err() error { return l.err }

// Damaged lists the replicas that recovery found damaged, in key order.
func (l *Log) Damaged() []Damage { return l.damaged }

// Stats returns the counts since open.
func (l *Log) Stats() Stats { return l.stats }

// WriteWait returns for how long, in all, writes of replicas have been queued or in flight.
func (l *Log) WriteWait() time.Duration { return l.w.waited.Total(l.loop.Now()) }

// Replicas returns the keys of all replicas on the disk, sorted.
func (l *Log) Replicas() []ReplicaKey {
	keys := make([]ReplicaKey, len(l.sortedReplicas))
	for i, r := range l.sortedReplicas {
		keys[i] = r.key
	}
	return keys
}

// Replica returns a replica's log, or nil if it is not on the disk.
func (l *Log) Replica(key ReplicaKey) *Replica { return l.replicas[key] }

// Start connects the log to its loop and to the index, whose live bits must be loaded. Before Start,
// only methods that read memory may be called. With a nil owner, no block is live.
func (l *Log) Start(lp loop.Loop, owner Owner) {
	l.loop, l.owner = lp, owner
	if len(l.moved) > 0 && owner != nil {
		l.notify(l.moved)
	}
	l.moved = nil
	// An open segment without entries may be the one reserved for urgent writes, opened by an earlier
	// process or by recovery. If other segments are free, prepare clears reserved again.
	l.w.open[fresh].reserved = l.w.open[fresh].claims == 0
	l.reap()
	l.rest()
	l.gc.check = len(l.corrupt) > 0
	l.collect()
}

// Create creates a replica with an empty log. The argument truncated is the entry just before the log's first
// one. The callback done is called as in Append. Create panics if the replica exists (C1) or if the disk already has
// MaxReplicas.
func (l *Log) Create(key ReplicaKey, truncated EntryID, hard HardState, done func(error)) *Replica {
	if l.replicas[key] != nil {
		panic(fmt.Sprintf("seglog: replica %v is created twice", key))
	}
	if len(l.sortedReplicas) == MaxReplicas {
		panic(fmt.Sprintf("seglog: replica %v is one too many", key))
	}
	r := &Replica{log: l, key: key, trunc: truncated, hard: hard, durable: truncated.Index}
	if l.refused(done) {
		return r
	}
	l.addReplica(r)
	l.enqueue(&queuedWrite{r: r, flags: sectionCreate, trunc: truncated, hasTrunc: true, hard: hard, hasHard: true,
		done: done})
	return r
}

func (l *Log) addReplica(r *Replica) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.replicas[r.key] = r
	i, _ := slices.BinarySearchFunc(l.sortedReplicas, r.key,
		func(r *Replica, k ReplicaKey) int { return r.key.Compare(k) })
	l.sortedReplicas = slices.Insert(l.sortedReplicas, i, r)
}

func (l *Log) dropReplica(r *Replica) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.replicas, r.key)
	if i := slices.Index(l.sortedReplicas, r); i >= 0 {
		l.sortedReplicas = slices.Delete(l.sortedReplicas, i, i+1)
	}
}

// Remove deletes a replica and its log, including writes still in the queue. Blocks that the index
// points at stay live until the index drops them. The callback done is called as in Append.
func (l *Log) Remove(key ReplicaKey, done func(error)) {
	if l.refused(done) {
		return
	}
	r := l.replicas[key]
	if r == nil {
		l.loop.Post(func() { done(nil) })
		return
	}
	q := &queuedWrite{r: r, flags: sectionRemove, done: done}
	l.replaceQueued(q)
	l.mu.Lock()
	q.ends = r.cutFrom(r.FirstIndex(), q.ends)
	l.mu.Unlock()
	l.dropReplica(r)
	l.enqueue(q)
}

// replaceQueued takes a write q that removes a replica, and drops the replica's other writes from the queue.
// Their callbacks run when q is done. If they stayed queued, q could deadlock behind writes that are waiting
// for the room that only q can free.
func (l *Log) replaceQueued(q *queuedWrite) {
	var answers []func(error)
	l.w.queue = slices.DeleteFunc(l.w.queue, func(x *queuedWrite) bool {
		if x.r != q.r {
			return false
		}
		x.releasePayloads(x.next, len(x.entries))
		q.ends = append(q.ends, x.ends...)
		x.ends = nil // part of x may be in flight
		answers = append(answers, x.done)
		return true
	})
	answers = append(answers, q.done)
	q.done = func(err error) {
		for _, done := range answers {
			done(err)
		}
	}
}

// refused reports whether the log has failed or is closing. If so, it also schedules done with an error.
func (l *Log) refused(done func(error)) bool {
	if l.err == nil && l.w.closing == nil {
		return false
	}
	err := l.err
	if err == nil {
		err = l.closedError()
	}
	l.loop.Post(func() { done(err) })
	return true
}

// Close refuses further writes, waits for the queued ones and closes the files. The callback done is called on
// the Loop.
func (l *Log) Close(done func(error)) {
	if l.w.closing != nil {
		return
	}
	l.w.closing = done
	l.pumpLater()
	l.collect()
}

// closeFiles finishes Close once nothing is in flight.
func (l *Log) closeFiles() {
	done := l.w.closing
	l.w.closed = true
	err := l.err
	var files []vfs.File
	l.mu.Lock()
	l.shut = true
	for _, s := range l.segs {
		if s.file != nil {
			files = append(files, s.file)
			s.file = nil
		}
	}
	l.mu.Unlock()
	if l.err == nil {
		l.err = l.closedError()
	}
	l.loop.Do(loop.DiskWrite, func() {
		for _, f := range files {
			if cerr := f.Close(); err == nil {
				err = cerr
			}
		}
	}, func() { done(err) })
}

// fail puts the disk permanently into the failed state, with err as the cause. Every pending write
// fails, and the disk is marked so that it is not used after a restart (L8).
func (l *Log) fail(err error) {
	if l.err != nil {
		return
	}
	l.err = block.Wrap(block.Unavailable, err, "disk %v failed", l.sb.Disk)
	l.opt.Log.Warn("the disk has failed, and its log takes no more writes", "err", err)
	queue := l.w.queue
	l.w.queue = nil
	// The batch in flight keeps its buffers until the disk is done with them.
	writing := l.w.round.move
	moves := slices.DeleteFunc(l.w.moves, func(m *moveBatch) bool { return m == writing })
	l.w.moves = nil
	var mark error
	l.loop.Do(loop.DiskWrite, func() { mark = MarkFailed(l.fs, l.dir, l.sb, err.Error()) }, func() {
		if mark != nil {
			l.opt.Log.Warn("cannot mark the disk as failed", "err", mark)
		}
		for _, q := range queue {
			q.releasePayloads(q.next, len(q.entries))
			q.done(l.err)
		}
		for _, m := range moves {
			m.done(l.err)
		}
		if l.opt.Failed != nil {
			l.opt.Failed(l.err)
		}
		l.collect()
		l.pump()
	})
}
