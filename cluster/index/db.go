package index

import (
	"bytes"
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// Options connect a DB to the log of its disk.
type Options struct {
	// SegmentGeneration returns how often a segment was recycled. Live bits saved under another
	// generation are void (S9). It is called on the Loop, and by Open. Nil means that segments are
	// never recycled.
	SegmentGeneration func(seglog.SegmentID) uint64
	// JournalSegments is the number of used segments from which changes of live bits may go to a journal: see
	// DB.AllowJournal. 0 means DefaultJournalSegments.
	JournalSegments int
	// NoJournal makes Open fold all journals, durably, so that older builds can open the store again.
	NoJournal bool
}

// DB is the index of one disk. Except for Open, which reads the store, its methods are called on
// the Loop and only use memory.
type DB struct {
	store    Store
	opts     Options
	replicas map[seglog.ReplicaKey]*Replica
	lastID   localID
	format   uint32 // format version of the store, apart from formatJournal
	live     liveBits
	snap     *sharedSnapshot
	merged   []*committedMerge // finished jobs that are not known to be durable
	free     []*Lookup

	journalAllowed bool
}

// committedMerge describes a change that a job has committed to the store, and that has not been flushed yet.
type committedMerge struct {
	replica *Replica
	applied uint64
	dead    segmentHolds
}

// sharedSnapshot is a view of the store that look-ups and jobs share. refs is only used on the
// Loop.
type sharedSnapshot struct {
	Snapshot
	refs int
}

// Close releases the store's snapshot. All jobs and look-ups must have ended. The store stays open.
// Changes that were not flushed can be recovered from the log.
func (db *DB) Close() error {
	if db.snap.refs != 1 {
		return block.Errorf(block.Internal, "index: closed with %d look-ups or jobs in flight", db.snap.refs-1)
	}
	return db.release(db.snap)
}

func (db *DB) acquire() *sharedSnapshot {
	db.snap.refs++
	return db.snap
}

func (db *DB) release(s *sharedSnapshot) error {
	if s.refs--; s.refs == 0 {
		return s.Snapshot.Close()
	}
	return nil
}

// refresh makes committed changes visible to later look-ups.
func (db *DB) refresh() {
	old := db.snap
	db.snap = &sharedSnapshot{Snapshot: db.store.Snapshot(), refs: 1}
	if old != nil {
		db.release(old)
	}
}

// Create adds a replica. Until its first checkpoint is flushed, it exists only in memory and
// DurablyApplied is 0. Create fails with Exists if the replica is already on this disk.
func (db *DB) Create(key seglog.ReplicaKey, c Creation) (*Replica, error) {
	if db.replicas[key] != nil {
		return nil, block.Errorf(block.Exists, "replica %d of group %d is on this disk already", key.Replica, key.Group)
	}
	db.lastID++
	r := newReplica(db, key, db.lastID, groupRecord{
		applied: c.Index, term: c.Term, era: c.Era, conf: bytes.Clone(c.Conf),
	})
	db.replicas[key] = r
	return r, nil
}

// Replica returns a replica of this disk, or nil if the disk does not have it.
func (db *DB) Replica(key seglog.ReplicaKey) *Replica { return db.replicas[key] }

// Replicas returns all replicas, ordered by group and replica id.
func (db *DB) Replicas() []*Replica {
	all := make([]*Replica, 0, len(db.replicas))
	for _, r := range db.replicas {
		all = append(all, r)
	}
	slices.SortFunc(all, func(a, b *Replica) int { return a.key.Compare(b.key) })
	return all
}

// StartFlush returns a job that makes all previously committed changes durable. When it finishes,
// Replica.DurablyApplied rises and segments may become free. Run returns only once the store has
// flushed or failed. If the flush fails with kind NoSpace, the next flush includes the same changes.
func (db *DB) StartFlush() *Job {
	now := db.merged
	db.merged = nil
	return &Job{
		run: db.store.Flush,
		finish: func() {
			for _, m := range now {
				db.live.release(m.dead)
				m.replica.durable = max(m.replica.durable, m.applied)
			}
		},
		failed: func() { db.merged = append(now, db.merged...) },
	}
}

// Unflushed reports whether a flush would make changes durable and free the blocks that they
// replaced.
func (db *DB) Unflushed() bool { return len(db.merged) > 0 }

// LiveBlocks returns how many blocks of a segment the index may point at. It counts references from
// the last durable checkpoints, from memory and from checkpoints in flight. At 0, the index no
// longer prevents the segment from being recycled (L7).
func (db *DB) LiveBlocks(s seglog.SegmentID) int {
	if e := db.live.segments[s]; e != nil {
		return e.live + e.held
	}
	return 0
}

// Live reports whether the index points at block b of a segment.
func (db *DB) Live(s seglog.SegmentID, b uint16) bool {
	e := db.live.segments[s]
	return e != nil && e.bits.get(b, 1) != 0
}

// KeptTotal returns the sum of LiveBlocks over all segments.
func (db *DB) KeptTotal() int64 { return db.live.total + db.live.held }

// LiveTotal returns the number of live blocks on the disk.
func (db *DB) LiveTotal() int64 { return db.live.total }

// Job is blocking work on the store. Run is called once, off the Loop (class Merge). Finish is
// called once, on the Loop, after Run has returned.
type Job struct {
	run    func() error
	finish func()
	failed func() // called instead of finish after an error; may be nil
	err    error
}

// Run does the blocking part.
func (j *Job) Run() { j.err = j.run() }

// Finish applies the result to memory and returns Run's error. An error is fatal for the disk (L8), except
// for kind NoSpace from a flush.
func (j *Job) Finish() error {
	switch {
	case j.err == nil:
		j.finish()
	case j.failed != nil:
		j.failed()
	}
	return j.err
}

func (db *DB) segmentGeneration(s seglog.SegmentID) uint64 {
	if db.opts.SegmentGeneration == nil {
		return 0
	}
	return db.opts.SegmentGeneration(s)
}
