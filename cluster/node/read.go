package node

import (
	"slices"

	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// viaLeader answers o once this replica is confirmed as the leader, and has applied everything that was
// acknowledged before the request arrived (F4). It relies on ReadIndex for both conditions, not on the
// request's token.
func (o *requestOp) viaLeader() {
	g := o.rep.group
	if !g.Leading() {
		o.refuse(wire.StatusNotLeader, "")
		return
	}
	g.ReadIndex(func(_ uint64, ok bool) {
		if !ok {
			o.refuse(wire.StatusNotLeader, "")
			return
		}
		o.rep.whenApplied(o.req.Token, o)
	})
}

// serve answers o from the current state.
func (o *requestOp) serve() {
	rec, ok := o.rep.state.Record(o.req.Volume)
	switch {
	case o.req.Kind == wire.ReqRecord && ok:
		resp := wire.Response{Status: wire.StatusOK, Applied: o.rep.state.AppliedVersion(),
			Result: wire.ApplyResult{Record: rec}}
		o.respond(&resp, nil)
	case !ok && o.req.Generation != block.GenerationLatest:
		o.refuse(wire.StatusNotReady, "this replica does not know the volume yet")
	case !ok || rec.Tombstone:
		resp := wire.Response{Status: wire.StatusNoVolume, Applied: o.rep.state.AppliedVersion()}
		o.respond(&resp, nil)
	case o.req.Epoch == 0 && o.req.Generation != block.GenerationLatest:
		o.serveSnapshot(&rec)
	case rec.Epoch < o.req.Epoch:
		// This replica has not yet applied the fence that began the request's attachment. That can happen
		// only if the request's token is older than the fence. With a newer token, the request would have
		// waited until the fence was applied.
		o.refuse(wire.StatusNotReady, "the group has not applied that attachment")
	case rec.Epoch > o.req.Epoch || rec.Nonce != o.req.Nonce:
		o.refuse(wire.StatusFenced, "")
	case o.req.Kind == wire.ReqRead:
		o.readBlocks()
	default:
		o.mapBlocks()
	}
}

// serveSnapshot answers a read of a snapshot, which needs no attachment: once this replica has ended
// the generation, its data cannot change. A dropped generation is refused, because its space is reused.
func (o *requestOp) serveSnapshot(rec *wire.VolumeRecord) {
	switch {
	case rec.Generation <= o.req.Generation:
		o.refuse(wire.StatusNotReady, "this replica does not know the snapshot yet")
	case !o.rep.state.Sees(o.req.Volume, o.req.Generation):
		o.refuse(wire.StatusNoVolume, "the snapshot was removed")
	case o.req.Kind == wire.ReqRead:
		o.readBlocks()
	default:
		o.mapBlocks()
	}
}

// blockRead holds the state of one read of blocks, from the index look-up until the data are in memory. Its
// method run blocks, and shares no state with the Loop.
type blockRead struct {
	log    *seglog.Log
	lookup *index.Lookup
	chunk  block.Chunk
	runs   []index.Run // of lookup

	resp wire.Response
	data *payload.Buf // nil if there are no data
	cold []cold.Part  // parts of data that are in the object store
	err  error

	// These arrays back the slices of a one-block answer, which saves allocations.
	oneRun [1]wire.Run
	oneCRC [1]uint32
	oneBuf [1]*payload.Buf
}

// query returns the index query for a read.
func (o *requestOp) query() index.Query {
	q := &o.req
	return index.Query{Volume: q.Volume, Generation: q.Generation, Chunk: q.Chunk, Block: q.Block, Count: q.Count}
}

func (o *requestOp) readBlocks() {
	q := &o.req
	f := &blockRead{log: o.rep.disk.log, chunk: q.Chunk}
	f.lookup = o.rep.state.Lookup(o.query())
	f.resp = wire.Response{Status: wire.StatusOK, Applied: f.lookup.Applied(), Runs: f.oneRun[:0], CRCs: f.oneCRC[:0]}
	unpin := f.log.Pin()
	began := o.rep.disk.loop.Now()
	finish := func() {
		unpin()
		if f.data != nil {
			o.rep.disk.defragmenter.NoteRead(q.Group, o.query(), f.lookup.Runs())
		}
		f.lookup.Release()
		if f.err == nil && len(f.cold) > 0 {
			o.node.onNodeLoop(func() { o.readCold(f) })
			return
		}
		o.rep.disk.latency.read(o.rep.disk.loop.Now().Sub(began), len(f.resp.CRCs))
		o.finishRead(f)
	}
	if !f.lookup.Pending() && !holdsData(f.lookup.Runs()) {
		f.run()
		finish()
		return
	}
	o.rep.disk.read(f, int(q.Count), finish)
}

func (o *requestOp) finishRead(f *blockRead) {
	if f.err != nil && block.KindOf(f.err) == block.Unavailable { // the log is closed
		o.refuse(wire.StatusNotReady, f.err.Error())
		return
	}
	if q := o.query(); f.err != nil && o.rep.Dropped(&q) {
		o.refuse(wire.StatusNotReady, "the snapshot was removed")
		return
	}
	if f.err != nil {
		o.counters().CorruptReads++
		o.rep.disk.corrupt++
		o.node.onNodeLoop(func() { o.rep.disk.blockRepairer.Suspect(o.rep.key, o.query()) })
		o.rep.Logger().Warn("blocks cannot be read here; the gateway asks another replica", "uuid", o.req.Volume,
			"chunk", o.req.Chunk, "block", o.req.Block, "blocks", o.req.Count, "err", f.err)
		o.refuse(wire.StatusCorrupt, f.err.Error())
		return
	}
	var bufs []*payload.Buf
	if f.data != nil {
		o.counters().ReadBytes += uint64(f.data.Len())
		bufs = append(f.oneBuf[:0], f.data)
	}
	o.respond(&f.resp, bufs)
}

func holdsData(runs []index.Run) bool {
	for _, r := range runs {
		if r.State == block.Data {
			return true
		}
	}
	return false
}

// run completes the look-up, reads the blocks and checks them. After an error, f holds no buffer.
func (f *blockRead) run() {
	if f.locate() {
		f.fill()
	}
}

// locate completes the look-up, and reports whether there is a buffer to fill.
func (f *blockRead) locate() bool {
	if f.lookup.Pending() {
		if f.err = f.lookup.Load(); f.err != nil {
			return false
		}
	}
	f.runs = f.lookup.Runs()
	blocks := 0
	for _, r := range f.runs {
		if r.State == block.Data {
			blocks += int(r.Count)
			f.resp.CRCs = append(f.resp.CRCs, r.CRCs...)
		}
		f.resp.Runs = appendRun(f.resp.Runs, wire.Run{Chunk: f.chunk, Block: r.Block, Count: r.Count, State: r.State})
	}
	if blocks == 0 {
		return false
	}
	f.data = payload.ForSending(blocks * block.Size)
	var err error
	f.cold, err = cold.Parts(f.lookup, f.runs, f.data.Bytes())
	return !f.failed(err)
}

func (f *blockRead) fill() { f.failed(readRuns(f.log, f.runs, f.data.Bytes())) }

// failed ends the read if err is not nil, and reports whether it did.
func (f *blockRead) failed(err error) bool {
	if f.err = err; err != nil {
		f.drop()
	}
	return err != nil
}

// drop releases the read's memory.
func (f *blockRead) drop() {
	f.data.Release()
	f.data, f.cold = nil, nil
}

// appendRun appends r. If r continues the last run in the same state, it extends that run instead.
func appendRun(runs []wire.Run, r wire.Run) []wire.Run {
	if n := len(runs); n > 0 {
		last := &runs[n-1]
		if last.State == r.State && last.Chunk == r.Chunk && int(last.Block)+int(last.Count) == int(r.Block) {
			last.Count += r.Count
			return runs
		}
	}
	return append(runs, r)
}

// adjacentRuns is a sequence of runs that are adjacent on the disk, and so need only one read.
type adjacentRuns struct {
	runs []index.Run
	dst  []byte
}

// stretches divides dst, which has room for all data of runs, into parts that one read can fill. It
// skips cold data, and appends the parts to out.
func stretches(out []adjacentRuns, runs []index.Run, dst []byte) ([]adjacentRuns, error) {
	for i := 0; i < len(runs); {
		if runs[i].State != block.Data {
			i++
			continue
		}
		if runs[i].Location.Kind == index.KindCold {
			dst = dst[len(runs[i].CRCs)*block.Size:]
			i++
			continue
		}
		from, blocks, next := i, 0, seglog.Location{}
		for i < len(runs) && runs[i].State == block.Data && runs[i].Location.Kind != index.KindCold &&
			(i == from || runs[i].Location.At == next) {
			if p := runs[i].Location; p.Kind != index.KindLocal || p.Framed {
				return nil, block.Errorf(block.Unsupported,
					"blocks are stored in a way that this build does not read (kind %d)", p.Kind)
			}
			blocks += int(runs[i].Count)
			next = seglog.Location{Segment: runs[i].Location.At.Segment, Block: runs[i].Location.At.Block +
				runs[i].Count}
			i++
		}
		out = append(out, adjacentRuns{runs[from:i], dst[:blocks*block.Size]})
		dst = dst[blocks*block.Size:]
	}
	return out, nil
}

// readRuns reads the data runs on this disk into their places in dst, and checks each block against
// its CRC. Randomly written blocks are scattered over the disk, so it reads them in parallel.
// Otherwise their latencies would add up. It blocks.
func readRuns(log *seglog.Log, runs []index.Run, dst []byte) error {
	parts, err := stretches(make([]adjacentRuns, 0, 1), runs, dst)
	if err != nil {
		return err
	}
	if len(parts) == 1 {
		return parts[0].read(log)
	}
	shared := slices.Clone(parts) // only this copy escapes to the heap
	return log.ReadEach(len(shared), func(i int) error { return shared[i].read(log) })
}

func (s adjacentRuns) read(log *seglog.Log) error {
	if err := log.ReadBlocks(s.runs[0].Location.At, s.dst); err != nil {
		return err
	}
	return s.check()
}

func (s adjacentRuns) check() error {
	part := s.dst
	for _, r := range s.runs {
		n := len(r.CRCs) * block.Size
		if b := block.FirstBadCRC(r.CRCs, part[:n]); b >= 0 {
			return block.Errorf(block.Corrupt, "block %d, at %d.%d of the log, fails its checksum", int(r.Block)+b,
				r.Location.At.Segment, int(r.Location.At.Block)+b)
		}
		part = part[n:]
	}
	return nil
}

func (o *requestOp) mapBlocks() {
	q := &o.req
	if q.Since != 0 && !o.rep.state.Sees(q.Volume, q.Since) {
		// The blocks that only the removed snapshot saw are being reaped, along with the trims that hid them.
		o.refuse(wire.StatusSinceGone, "the older snapshot was removed")
		return
	}
	m := o.rep.state.Map(index.MapQuery{Volume: q.Volume, Generation: q.Generation, From: q.Chunk, To: q.ToChunk,
		Since: q.Since, Max: wire.MaxRuns / 2})
	finish := func(err error) {
		resp := wire.Response{Status: wire.StatusOK, Applied: m.Applied()}
		if err == nil {
			resp.Runs, resp.Covered = m.Runs(), m.Covered()
		} else {
			resp.Status, resp.Text = wire.StatusCorrupt, err.Error()
		}
		o.respond(&resp, nil)
		m.Release()
	}
	if !m.Pending() {
		finish(nil)
		return
	}
	var err error
	o.rep.disk.serve(loop.DiskRead, func() { err = m.Load() }, func() { finish(err) })
}
