package index

import (
	"math/bits"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// ApplyMoves updates the index after collection has copied blocks from Move.From to Move.To. For each block
// that is still live at its source (From), the index then points at the destination (To). If a block is no
// longer live at its source, the copy is garbage. A move never changes the data that any view sees.
//
// If a replica has a job in flight, its moves are deferred until the job ends, because the job's merge may be about to
// clear the live bit. Meanwhile the destination blocks count as referenced. The source segment must not have been
// recycled since its blocks were read. A source block is not released until the checkpoint that holds the move is
// durable. After a restart, the log reports its moves again, so that blocks already copied need not be copied again.
func (db *DB) ApplyMoves(moves []seglog.Move) {
	for i := range moves {
		m := &moves[i]
		r := db.replicas[m.Key]
		if r == nil {
			continue
		}
		if !r.busy {
			r.move(m)
			continue
		}
		// Defer only blocks that are live now. A dead block may be written again before the job
		// ends, and its live bit would then belong to another extent.
		r.liveRuns(m, func(part seglog.Move) {
			r.deferred = append(r.deferred, part)
			db.live.keep(part.To.Segment, len(part.CRCs))
		})
	}
}

func (r *Replica) resumeMoves() {
	waiting := r.deferred
	r.deferred = nil
	for i := range waiting {
		m := &waiting[i]
		r.db.live.keep(m.To.Segment, -len(m.CRCs))
		r.move(m)
	}
}

// move makes the index point at the destination m.To, for those blocks that are still live at the source m.From.
func (r *Replica) move(m *seglog.Move) {
	v := r.volumes[m.Volume]
	if v == nil || v.record.Tombstone {
		return
	}
	if v.markers.hide(m.Chunk, m.Generation, m.Written, &v.retained) {
		return
	}
	r.liveRuns(m, func(part seglog.Move) {
		r.add(v, r.touch(v, part.Chunk), deltaExtent{
			written: part.Written, gen: part.Generation, segment: part.To.Segment, block: uint16(part.Block),
			at: part.To.Block, live: 1<<len(part.CRCs) - 1, count: uint8(len(part.CRCs)), flags: extentMoved,
		}, part.CRCs)
	})
}

// liveRuns calls f for each run of the move's blocks that are still live at the source m.From. No run crosses a
// cell boundary.
func (r *Replica) liveRuns(m *seglog.Move, f func(part seglog.Move)) {
	n := len(m.CRCs)
	if n == 0 || int(m.Block)+n > block.BlocksPerChunk || int(m.From.Block)+n > 1<<16 || int(m.To.Block)+n > 1<<16 {
		return
	}
	cells(uint16(m.Block), uint16(n), func(first uint16, count uint8, done uint16) {
		live := r.db.live.get(m.From.Segment, m.From.Block+done, 1<<count-1)
		for live != 0 {
			from := uint16(bits.TrailingZeros16(live))
			run := uint16(bits.TrailingZeros16(^(live >> from)))
			live &^= (1<<run - 1) << from
			part := *m
			at := done + from
			part.Block = block.Index(first + from)
			part.From.Block += at
			part.To.Block += at
			part.CRCs = m.CRCs[at : at+run]
			f(part)
		}
	})
}
