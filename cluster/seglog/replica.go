package seglog

import (
	"fmt"
	"slices"
	"sort"

	"firn.io/firn/internal/block"
)

// entryLocation is the location of an entry. Each entry above the truncation has one, which takes 16 bytes.
// Until the entry is put into a batch, the field segment is 0, and the fields batch and ord hold the high and
// low halves of the sequence number of its write.
type entryLocation struct {
	segment SegmentID
	bytes   uint32 // of payload
	batch   uint16 // block of the batch's header
	ord     uint16 // position of the entry among those of its batch
	payload uint16 // block where the payload begins
	_       uint16
}

func pendingSlot(seq uint32, bytes int) entryLocation {
	return entryLocation{bytes: uint32(bytes), batch: uint16(seq >> 16), ord: uint16(seq)}
}

func (s entryLocation) pendingOf(seq uint32) bool {
	return s.segment == 0 && s.batch == uint16(seq>>16) && s.ord == uint16(seq)
}

// termRun is a run of entries with the same term. index is that of the first.
type termRun struct{ index, term uint64 }

// Replica is one replica's log on the disk. Its methods see writes at once, durable or not, except
// Locate and Read, which see only durable entries. All methods except Read are called on the Loop.
type Replica struct {
	log *Log
	key ReplicaKey

	// slots[head+i] is entry trunc.Index+1+i.
	slots   []entryLocation
	head    int
	runs    []termRun // of entries above the truncation, by ascending index
	trunc   EntryID
	hard    HardState
	durable uint64 // entries up to this index are durable

	// laid is the replica's state as recorded in the latest batch that has a section for it. It does not
	// reflect writes that are still queued.
	laid struct {
		exists bool
		hard   HardState
		trunc  EntryID
		last   EntryID
	}
	damage string
}

// Key returns the replica's key.
func (r *Replica) Key() ReplicaKey { return r.key }

// Truncated returns the last entry that was truncated.
func (r *Replica) Truncated() EntryID { return r.trunc }

// FirstIndex returns the first index after the truncation.
func (r *Replica) FirstIndex() uint64 { return r.trunc.Index + 1 }

// LastIndex returns the newest entry's index, or FirstIndex-1 if the log is empty.
func (r *Replica) LastIndex() uint64 { return r.trunc.Index + uint64(len(r.slots)-r.head) }

// Durable returns the index up to which entries are durable.
func (r *Replica) Durable() uint64 { return r.durable }

// HardState returns the newest hard state, durable or not.
func (r *Replica) HardState() HardState { return r.hard }

// Term returns the term of entry i, for i in [FirstIndex-1, LastIndex].
func (r *Replica) Term(i uint64) (term uint64, ok bool) {
	if i == r.trunc.Index {
		return r.trunc.Term, true
	}
	if i < r.trunc.Index || i > r.LastIndex() {
		return 0, false
	}
	k := sort.Search(len(r.runs), func(k int) bool { return r.runs[k].index > i })
	return r.runs[k-1].term, true
}

func (r *Replica) lastID() EntryID {
	last := r.LastIndex()
	term, _ := r.Term(last)
	return EntryID{last, term}
}

// Damaged returns why recovery found that the log cannot be trusted (L4), or "" if it can. The
// verdict stays until the replica is removed.
func (r *Replica) Damaged() string { return r.damage }

// laidSection returns the replica's section for a state table.
func (r *Replica) laidSection() *replicaSection {
	s := &replicaSection{key: r.key, hard: r.laid.hard, trunc: r.laid.trunc, last: r.laid.last.Index,
		prev: r.laid.last.Term}
	if r.damage != "" {
		s.flags = sectionDamaged
	}
	return s
}

func (r *Replica) slot(i uint64) *entryLocation { return &r.slots[r.head+int(i-r.trunc.Index-1)] }

// Locate returns the location of entry i's payload. ok is false until the entry is durable. If
// payloadBytes is 0, the entry has no payload and loc is meaningless.
func (r *Replica) Locate(i uint64) (loc Location, payloadBytes int, ok bool) {
	if i <= r.trunc.Index || i > r.durable || i > r.LastIndex() {
		return Location{}, 0, false
	}
	s := r.slot(i)
	return Location{s.segment, s.payload}, int(s.bytes), true
}

// cutFrom removes all entries from index i on. It appends their claims on segments to the slice ends, so that
// the claims can be released later, and returns the slice.
func (r *Replica) cutFrom(i uint64, ends []claimEnd) []claimEnd {
	for j := i; j <= r.LastIndex(); j++ {
		ends = appendClaimEnd(ends, *r.slot(j))
	}
	r.slots = r.slots[:r.head+int(i-r.trunc.Index-1)]
	k := sort.Search(len(r.runs), func(k int) bool { return r.runs[k].index >= i })
	r.runs = r.runs[:k]
	r.durable = min(r.durable, i-1)
	return ends
}

// truncate removes all entries up to and including t. If the log does not hold t, truncate removes
// every entry and returns emptied == true.
func (r *Replica) truncate(t EntryID, ends []claimEnd) (emptied bool, _ []claimEnd) {
	if t.Index < r.trunc.Index {
		panic(fmt.Sprintf("seglog: truncation of %v goes back from %d to %d", r.key, r.trunc.Index, t.Index))
	}
	if term, ok := r.Term(t.Index); !ok || term != t.Term {
		ends = r.cutFrom(r.trunc.Index+1, ends)
		r.slots, r.head, r.runs = nil, 0, nil
		r.trunc, r.durable = t, t.Index
		return true, ends
	}
	for j := r.trunc.Index + 1; j <= t.Index; j++ {
		ends = appendClaimEnd(ends, *r.slot(j))
	}
	r.head += int(t.Index - r.trunc.Index)
	r.trunc = t
	r.durable = max(r.durable, t.Index)
	if r.head > len(r.slots)/2 {
		r.slots = slices.Clone(r.slots[r.head:])
		r.head = 0
	}
	k := sort.Search(len(r.runs), func(k int) bool { return r.runs[k].index > t.Index })
	if k > 0 {
		k--
		r.runs[k].index = t.Index + 1
	}
	r.runs = slices.Delete(r.runs, 0, k)
	if len(r.slots) == r.head {
		r.runs = r.runs[:0]
	}
	return false, ends
}

// push appends an entry.
func (r *Replica) push(term uint64, s entryLocation) {
	i := r.LastIndex() + 1
	r.slots = append(r.slots, s)
	if k := len(r.runs); k == 0 || r.runs[k-1].term != term {
		r.runs = append(r.runs, termRun{i, term})
	}
}

// Append queues w. The callback done is called on the Loop, after Append has returned, once w and all earlier
// writes of the replica are durable. An error is final for the whole disk (L8). Until done is
// called, the log owns w's slices. The log takes its own references to the payloads.
func (r *Replica) Append(w Write, done func(error)) {
	l := r.log
	if l.refused(done) {
		return
	}
	if err := r.check(&w); err != nil {
		panic(err)
	}
	q := &queuedWrite{r: r, entries: w.Entries, done: done}
	l.mu.Lock()
	if w.Truncate != nil {
		q.trunc = *w.Truncate
		var emptied bool
		if emptied, q.ends = r.truncate(*w.Truncate, q.ends); emptied {
			q.flags |= sectionReset
		}
		q.hasTrunc = true
	}
	if len(w.Entries) > 0 && w.Entries[0].Index <= r.LastIndex() {
		q.ends = r.cutFrom(w.Entries[0].Index, q.ends)
	}
	if len(w.Entries) > 0 {
		q.prev, _ = r.Term(w.Entries[0].Index - 1)
	}
	l.w.seq++
	q.seq = l.w.seq
	for i := range w.Entries {
		e := &w.Entries[i]
		n := 0
		if e.Payload != nil {
			n = e.Payload.Retain().Len()
		}
		r.push(e.Term, pendingSlot(q.seq, n))
	}
	if w.HardState != nil {
		q.hard, q.hasHard = *w.HardState, true
		r.hard = q.hard
	}
	l.mu.Unlock()
	l.enqueue(q)
}

// check returns an error if w breaks the rules for callers.
func (r *Replica) check(w *Write) error {
	last := r.LastIndex()
	first := r.FirstIndex()
	if t := w.Truncate; t != nil {
		if term, ok := r.Term(t.Index); !ok || term != t.Term {
			last = t.Index
		}
		first = t.Index + 1
	}
	for i := range w.Entries {
		e := &w.Entries[i]
		switch {
		case i == 0 && (e.Index < first || e.Index > last+1), i > 0 && e.Index != w.Entries[i-1].Index+1:
			return fmt.Errorf("seglog: entry %d of %v appended to a log of %d..%d", e.Index, r.key, first, last)
		case len(e.Data) > MaxDataBytes || e.Payload != nil && e.Payload.Len() > block.MaxEntryBytes:
			return fmt.Errorf("seglog: entry %d of %v is too large", e.Index, r.key)
		}
		n := 0
		if e.Payload != nil {
			n = e.Payload.Len()
		}
		if int64(blocksOf(n)+blocksOf(len(e.Data)+entryBytes+sectionBytes+fixedBytes)) > r.log.largestBatch() {
			return fmt.Errorf("seglog: entry %d of %v does not fit a segment", e.Index, r.key)
		}
	}
	return nil
}
