package cold

import (
	"time"

	"firn.io/firn/cluster/node/pace"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// warmPeriod is the length of the periods in which reads from the object store are counted. All reads of
	// a chunk in one period count as one. A chunk is recalled if it is read in two consecutive periods and
	// those reads are at least half a period apart. So a single scan or a nightly backup recalls nothing.
	warmPeriod = 10 * time.Minute
	// maxWarm bounds the chunks remembered per period. Further chunks can be found in a later period.
	maxWarm = 1 << 14
	// maxDue bounds the chunks waiting to come back.
	maxDue = 1 << 10
)

// viewOf is a chunk as the volume or a snapshot sees it.
type viewOf struct {
	chunkOf
	view block.Generation
}

// readHeat finds chunks that are often read from the object store. It counts the reads that this node
// answers as the leader of the chunk's group, because gateways ask the leader first.
type readHeat struct {
	now, before map[viewOf]clock.Instant // the first read of each chunk in the current and the previous period
	ends        clock.Instant            // when the current period ends
	due         []viewOf                 // chunks to bring back, in this order
	budget      pace.Budget
}

// read records a read from the store.
func (w *readHeat) read(of viewOf, at clock.Instant) {
	if at >= w.ends {
		w.before = w.now
		if at.Sub(w.ends) >= warmPeriod {
			w.before = nil
		}
		w.now, w.ends = make(map[viewOf]clock.Instant), at.Add(warmPeriod)
	}
	if first, ok := w.before[of]; ok && at.Sub(first) >= warmPeriod/2 && len(w.due) < maxDue {
		w.due = append(w.due, of)
		delete(w.before, of)
		return
	}
	if _, known := w.now[of]; !known && len(w.now) < maxWarm {
		w.now[of] = at
	}
}

// next removes and returns the next chunk to bring back, if the budget allows one.
func (w *readHeat) next() (of viewOf, ok bool) {
	if len(w.due) == 0 || !w.budget.Left() {
		return of, false
	}
	w.budget.Spend(block.ChunkBytes)
	of, w.due = w.due[0], w.due[1:]
	return of, true
}

// again requeues a chunk that next returned, and refunds its budget.
func (w *readHeat) again(of viewOf) {
	w.budget.Spend(-block.ChunkBytes)
	w.due = append(w.due, of)
}
