package seglog

import "slices"

// Urgent writes are still written when no segment is free for entries (S7). Log truncations and replica
// removals are urgent because they free segments. Hard states are urgent because they let replicas keep voting
// and following. One segment of the reserve is set aside for urgent writes.

// nextUrgent returns a queued write that may be written now, or nil.
func (l *Log) nextUrgent() *queuedWrite {
	if i := l.nextState(); i >= 0 {
		return l.w.queue[i]
	}
	return l.nextTruncation()
}

// nextState returns the queue position of the first write that either removes a replica, or is a hard
// state without entries and is first in line for its replica. It returns -1 if there is none. Such a
// hard state commits only entries that are already on the disk (L5).
func (l *Log) nextState() int {
	waiting := make(map[*Replica]bool)
	for i, q := range l.w.queue {
		if q.flags == sectionRemove || q.hasHard && q.flags == 0 && len(q.entries) == 0 && !q.early && !waiting[q.r] {
			return i
		}
		waiting[q.r] = true
	}
	return -1
}

// nextTruncation returns a queued write that only truncates and has not yet been written ahead of its turn.
// Such a write may overtake others: the entries that it removes are on the disk, so no earlier write in the
// queue refers to them. But it may not overtake a write that truncates, creates or removes the same replica.
func (l *Log) nextTruncation() *queuedWrite {
	blocked := make(map[*Replica]bool)
	for _, q := range l.w.queue {
		switch {
		case q.hasTrunc && q.flags == 0 && len(q.entries) == 0 && !q.hasHard && !blocked[q.r]:
			if !q.early {
				return q
			}
		case q.hasTrunc || q.flags != 0:
			blocked[q.r] = true
		}
	}
	return nil
}

// layUrgent puts urgent writes into a batch, ahead of earlier writes in the queue. A truncation also
// stays in the queue, and completes when its normal turn comes.
func (l *Log) layUrgent(s *segment) bool {
	if l.nextUrgent() == nil {
		return false
	}
	w := &l.w
	l.mu.Lock()
	defer l.mu.Unlock()
	e := newEncoder(w.buf)
	l.beginBatch(s, kindWrites, fresh)
	for i := l.nextState(); i >= 0 && fitting(w.queue[i], len(e.area), 0, l.freeBlocks(s), 0) >= 0; i = l.nextState() {
		p := writePart{q: w.queue[i], final: true}
		l.laySection(&e, &p)
		w.round.parts = append(w.round.parts, p)
		w.queue = slices.Delete(w.queue, i, i+1)
	}
	for q := l.nextTruncation(); q != nil && fitting(q, len(e.area), 0, l.freeBlocks(s),
		0) >= 0; q = l.nextTruncation() {
		q.early = true
		p := writePart{q: q}
		l.laySection(&e, &p)
		w.round.parts = append(w.round.parts, p)
	}
	l.endBatch(&e)
	return true
}
