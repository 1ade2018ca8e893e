package node

import (
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// segmentOwner implements what a disk's log needs from the index to collect segments.
type segmentOwner struct{ disk *disk }

// LiveBlocks implements seglog.Owner.
func (o segmentOwner) LiveBlocks(seg seglog.SegmentID) int {
	if o.disk.failed != nil {
		return 1 // report every segment as in use, so that none on a failed disk is overwritten
	}
	return o.disk.index.LiveBlocks(seg)
}

// LiveTotal implements seglog.Owner.
func (o segmentOwner) LiveTotal() int64 { return o.disk.index.KeptTotal() }

// Live implements seglog.Owner.
func (o segmentOwner) Live(seg seglog.SegmentID, b uint16) bool { return o.disk.index.Live(seg, b) }

// Describe implements seglog.Owner.
func (o segmentOwner) Describe(key seglog.ReplicaKey, id seglog.EntryID, data []byte) []seglog.Record {
	var cmd wire.Command
	state := o.disk.index.Replica(key)
	if state == nil || wire.DecodeCommand(data, &cmd) != nil {
		return nil
	}
	r := seglog.Record{Key: key, Volume: cmd.Volume, Chunk: cmd.Chunk, Block: cmd.Block, Generation: cmd.Generation,
		Written: block.MakeVersion(state.Era(), id.Index), CRCs: cmd.CRCs}
	switch cmd.Type {
	case wire.CmdWrite:
		return []seglog.Record{r}
	case wire.CmdRecall: // each run keeps the generation and version of its original write
		var out []seglog.Record
		crcs := cmd.CRCs
		for _, run := range cmd.Recall.Runs {
			r.Block, r.Generation, r.Written, r.CRCs = run.Block, run.Generation, run.Written,
				crcs[:run.Count:run.Count]
			out, crcs = append(out, r), crcs[run.Count:]
		}
		return out
	}
	return nil
}

// searchExtents is how many extents one step of a search examines. A checkpoint does about as much work
// before it yields.
const searchExtents = 1 << 16

// Find implements seglog.Owner.
func (o segmentOwner) Find(seg seglog.SegmentID, done func([]seglog.Move)) {
	d := o.disk
	if d.failed != nil {
		done(nil)
		return
	}
	search := d.index.Search(seg)
	var step func()
	step = func() {
		var more bool
		var err error
		d.serve(loop.Merge, func() { more, err = search.Step(searchExtents) }, func() {
			stop := err != nil || d.failed != nil || d.node.stopping
			if more && !stop {
				step()
				return
			}
			found := search.Found()
			search.Release()
			if err != nil {
				d.corrupt++
				d.unsearched++
				d.logger().Warn("cannot search the index for the contents of a segment", "segment", seg, "err", err)
			}
			if stop {
				found = nil
			}
			done(found)
		})
	}
	step()
}

// ApplyMoves implements seglog.Owner.
func (o segmentOwner) ApplyMoves(moves []seglog.Move) {
	o.disk.counters.Moved += uint64(len(moves))
	o.disk.index.ApplyMoves(moves)
	// A move counts as a change that needs a checkpoint soon, since only a checkpoint frees the old
	// place.
	for i := range moves {
		if rep := o.disk.node.held(moves[i].Key); rep != nil && rep.disk == o.disk && !rep.dirty {
			rep.dirty, rep.dirtySince = true, o.disk.loop.Now()
		}
	}
}

// NeedSpace implements seglog.Owner.
func (o segmentOwner) NeedSpace() { o.disk.needSpace = true }

// NeedCheckpoint implements seglog.Owner.
func (o segmentOwner) NeedCheckpoint() {
	d := o.disk
	d.node.loop.Post(func() {
		d.requested = true
		d.checkpointOnRequest()
	})
}

// Damaged implements seglog.Owner.
func (o segmentOwner) Damaged(r seglog.Record, at seglog.Location) {
	d := o.disk
	d.counters.CorruptReads++
	d.corrupt++
	d.blockRepairer.Replace(r, at)
	d.logger().Warn("blocks fail their checksums; they are taken from another replica", "group", r.Key.Group,
		"uuid", r.Volume, "chunk", r.Chunk, "block", r.Block, "segment", at.Segment,
		"offset", int64(at.Block)*block.Size)
}
