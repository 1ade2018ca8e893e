package maintenance

import (
	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

const (
	// maxWanted bounds the units that wait for defragmentation because clients have read them.
	maxWanted = 16384
	// readStreams is the number of units whose reads are followed at a time.
	readStreams = 64
	// orderedBlocks is how much of a unit must be read in order for it to be wanted.
	orderedBlocks = defragBlocks / 4
)

// defragUnit is the defragBlocks blocks of a chunk that begin at first.
type defragUnit struct {
	group  block.GroupID
	volume block.VolumeID
	chunk  block.Chunk
	first  block.Index
}

// pieceCount counts the places on the disk in which a sequence of runs lies.
type pieceCount struct {
	pieces int
	next   seglog.Location
}

// add reports whether the run is in the disk's log. If so, it is counted.
func (p *pieceCount) add(r *index.Run) bool {
	if r.State != block.Data || r.Location.Kind != index.KindLocal || r.Location.Framed {
		return false
	}
	if r.Location.At != p.next {
		p.pieces++
	}
	p.next = seglog.Location{Segment: r.Location.At.Segment, Block: r.Location.At.Block + r.Count}
	return true
}

// orderedRead follows the reads within one unit.
type orderedRead struct {
	unit   defragUnit
	next   block.Index
	blocks int
	places pieceCount
}

// wantedUnits holds the scattered units that clients have read in order, oldest first.
type wantedUnits struct {
	reads  [readStreams]orderedRead
	queue  []defragUnit
	queued map[defragUnit]bool
}

// NoteRead takes a client's read, with the runs that answered it. It may be called on the disk's loop.
//
// Reads of snapshots do not count. Views share blocks, so to gather one would scatter the other.
func (g *Defragmenter) NoteRead(group block.GroupID, q index.Query, runs []index.Run) {
	if q.Generation != block.GenerationLatest {
		return
	}
	w := &g.wanted
	long := q.Count >= block.MaxExtentBlocks // long reads that are in flight together may overtake each other
	for i := range runs {
		r := &runs[i]
		u := defragUnit{group, q.Volume, q.Chunk, r.Block - r.Block%defragBlocks}
		s := &w.reads[(uint(q.Volume[0])+(uint(q.Chunk)*block.BlocksPerChunk+uint(r.Block))/defragBlocks)%readStreams]
		if s.unit != u || s.blocks >= defragBlocks || s.next != r.Block && !long {
			*s = orderedRead{unit: u}
		}
		s.next, s.blocks = r.Block+block.Index(r.Count), s.blocks+int(r.Count)
		if s.places.add(r) && s.blocks >= orderedBlocks && s.places.pieces >= g.cfg.DefragPieces {
			w.add(u)
			s.places.pieces = 0
		}
	}
}

func (w *wantedUnits) add(u defragUnit) {
	if w.queued == nil {
		w.queued = make(map[defragUnit]bool)
	}
	if len(w.queue) < maxWanted && !w.queued[u] {
		w.queue, w.queued[u] = append(w.queue, u), true
	}
}

func (w *wantedUnits) pop() {
	delete(w.queued, w.queue[0])
	if w.queue = w.queue[1:]; len(w.queue) == 0 {
		w.queue, w.queued = nil, nil
	}
}
