package seglog

import (
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

const (
	// A batch of survivors has at most moveBlocks of payload. Beside small writes, which wait for it, it
	// has minMoveBlocks.
	moveBlocks, minMoveBlocks = 256, 64
	// windowBatches is how many batches of moveBlocks are read, and sorted, at a time. The next window is
	// read while one is written, so a run holds at most two in memory.
	windowBatches = 8
)

// copyState is the part of a run that copies the records that were found.
type copyState struct {
	found   []liveRecord
	next    int         // found[:next] are read, or being read
	ready   []readMoves // read and checked, in the order in which they are written
	reading bool
	writing bool
	total   int  // blocks in found; 0 until copying begins
	done    int  // blocks that are copied, or were left out
	dropped bool // the run ends early: its survivors have no room
}

// readMoves are survivors in memory.
type readMoves struct {
	moves []Move
	bytes []byte // their payloads, within buf
	buf   *payload.Buf
}

// progress returns the fraction of the run that is done.
func (c *copyState) progress() float64 { return float64(c.done) / float64(max(1, c.total)) }

// reset prepares for the next run.
func (c *copyState) reset() {
	for _, r := range c.ready {
		r.buf.Release()
	}
	clear(c.found)
	*c = copyState{found: c.found[:0]}
}

func countBlocks(records []liveRecord) (n int) {
	for i := range records {
		n += len(records[i].CRCs)
	}
	return n
}

// leading returns as many of the first records as have at most that many blocks together, but at least one.
func leading(records []liveRecord, blocks int) []liveRecord {
	for i := range records {
		if blocks -= len(records[i].CRCs); blocks < 0 && i > 0 {
			return records[:i]
		}
	}
	return records
}

func sortRecords(records []liveRecord) {
	slices.SortFunc(records, func(a, b liveRecord) int {
		if c := compareRecords(&a.Record, &b.Record); c != 0 {
			return c
		}
		return compareLocations(a.from, b.from)
	})
}

// copyFound begins to copy.
func (l *Log) copyFound() {
	l.gc.total = countBlocks(l.gc.found)
	l.copyNext()
}

// copyNext starts the read and the write that are due. The run ends only when neither is in flight.
func (l *Log) copyNext() {
	g := &l.gc
	g.wait = nil
	if stop := l.err != nil || l.w.closing != nil || g.dropped; stop || g.next == len(g.found) && len(g.ready) == 0 {
		if !g.reading && !g.writing {
			l.endRun(!stop)
		}
		return
	}
	if !g.reading && g.next < len(g.found) && len(g.ready) < windowBatches {
		l.readNext()
	}
	switch {
	case g.writing || len(g.ready) == 0:
	case l.mayCopy():
		l.writeNext()
	default:
		g.wait = l.copyNext
	}
}

func (l *Log) mayCopy() bool { return l.gc.budget > 0 || l.w.stalled || l.pressing() }

// readNext reads the next window of records, without those that have died since they were found.
func (l *Log) readNext() {
	g := &l.gc
	window := leading(g.found[g.next:], windowBatches*moveBlocks)
	g.next += len(window)
	records := make([]liveRecord, 0, len(window))
	for _, r := range window {
		l.addLive(&records, r.from.Segment, r.Record, uint32(r.from.Block), nil)
	}
	g.done += countBlocks(window) - countBlocks(records)
	g.reading = true
	var good []readMoves
	var bad []liveRecord
	l.loop.Do(loop.Merge, func() { good, bad = l.readWindow(records) }, func() {
		for i := range bad {
			l.owner.Damaged(bad[i].Record, bad[i].from)
		}
		g.done += countBlocks(bad)
		g.ready, g.reading = append(g.ready, good...), false
		l.copyNext()
	})
}

// readWindow sorts records by volume, chunk and block, and reads them into batches. It blocks.
func (l *Log) readWindow(records []liveRecord) (good []readMoves, bad []liveRecord) {
	sortRecords(records)
	var parts [][]liveRecord
	var bufs []*payload.Buf
	reads := make([]recordRead, 0, len(records))
	for len(records) > 0 {
		part := leading(records, min(moveBlocks, int(l.segmentBlocks())/4))
		buf := payload.New(countBlocks(part) * block.Size)
		reads = appendReads(reads, part, buf.Bytes())
		parts, bufs, records = append(parts, part), append(bufs, buf), records[len(part):]
	}
	l.readRecords(reads)
	for i, part := range parts {
		moves, failed, bytes := keepIntact(reads[:len(part)], bufs[i].Bytes())
		reads, bad = reads[len(part):], append(bad, failed...)
		if len(moves) == 0 {
			bufs[i].Release()
			continue
		}
		good = append(good, readMoves{moves, bytes, bufs[i]})
	}
	return good, bad
}

// writeNext queues one batch of survivors. It does not part blocks that clients can read in one call.
func (l *Log) writeNext() {
	g := &l.gc
	r, want := &g.ready[0], l.moveSize()
	n, blocks := 0, 0
	for ; n < len(r.moves) && (blocks < want || adjacent(&r.moves[n-1].Record, &r.moves[n].Record)); n++ {
		blocks += len(r.moves[n].CRCs)
	}
	buf, bytes := r.buf.Retain(), blocks*block.Size
	l.w.moves = append(l.w.moves, &moveBatch{moves: r.moves[:n], payload: r.bytes[:bytes], done: func(error) {
		buf.Release()
		g.writing = false
		g.done += blocks
		l.copyNext()
	}})
	if r.moves, r.bytes = r.moves[n:], r.bytes[bytes:]; len(r.moves) == 0 {
		r.buf.Release()
		g.ready = slices.Delete(g.ready, 0, 1)
	}
	g.budget = min(g.budget, max(g.budget, 0)-int64(bytes))
	g.writing = true
	l.pumpLater()
}

// moveSize returns how many blocks the next batch of survivors should have. The streams take turns, so it
// must make up for a batch of new data, with something to spare.
func (l *Log) moveSize() int {
	g := &l.gc
	if len(g.victims) == 0 || g.ahead || l.behind() {
		return moveBlocks
	}
	return max(minMoveBlocks, int(1.5*g.cost*float64(g.lastWrite)))
}

func adjacent(a, b *Record) bool {
	return a.Volume == b.Volume && a.Chunk == b.Chunk && int(a.Block)+len(a.CRCs) == int(b.Block)
}
