package cold

import (
	"firn.io/firn/cluster/index"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

const (
	// recallBlocks bounds the blocks of one entry, because client writes queue behind that entry in the log.
	recallBlocks = 64
	// recallScans bounds the look-ups for one view of a chunk that clients keep changing.
	recallScans = 16
)

// chunkRecall holds the state of bringing one chunk back from the object store. The chunk's blocks are fetched,
// and then proposed one log entry at a time, provided that they are still cold (T6). It holds up to 4 MiB of
// blocks.
type chunkRecall struct {
	recaller *recaller
	of       chunkOf
	rep      Replica
	views    []block.Generation // views still to recall; the last one is in progress
	scans    int
	done     func(back bool) // back is true if no view has cold blocks left in the chunk

	version block.Version // at which the runs were looked up
	runs    []block.ColdRun
	crcs    []uint32 // of the blocks of runs
	parts   []Part
	fetched [block.BlocksPerChunk]fetchedBlock
}

// fetchedBlock is a block from the store, with its generation and version at the look-up.
type fetchedBlock struct {
	generation block.Generation
	written    block.Version
	data       []byte // nil: not fetched
}

func (w *chunkRecall) view() block.Generation { return w.views[len(w.views)-1] }

// next continues with the next older view.
func (w *chunkRecall) next() {
	if w.views, w.scans = w.views[:len(w.views)-1], 0; len(w.views) == 0 {
		w.end(true)
		return
	}
	w.scanChunk()
}

// scanChunk determines which blocks of the chunk are in objects, and continues with them.
func (w *chunkRecall) scanChunk() {
	w.scans++
	if w.scans > recallScans || w.recaller.tier.stopping || w.rep.Group() == nil {
		w.end(false)
		return
	}
	rep := w.rep
	if !sees(rep, w.of.volume, w.view()) {
		w.next()
		return
	}
	w.version, _ = rep.State().ChunkVersion(w.of.volume, w.of.chunk)
	w.runs, w.crcs, w.parts = nil, nil, nil
	lookup(rep, w.of.query(w.view()), w.find, func(err error) {
		switch {
		case err != nil:
			w.fail(err)
		case len(w.runs) == 0:
			w.next()
		case len(w.parts) > 0:
			w.fetch()
		default:
			w.propose()
		}
	})
}

// find fills in the runs that are in objects, and the parts to fetch for blocks that have not been
// fetched yet. It blocks.
func (w *chunkRecall) find(l *index.Lookup) error {
	var missing []index.Run
	blocks := 0
	for _, r := range l.Runs() {
		if r.State != block.Data || r.Location.Kind != index.KindCold {
			continue
		}
		w.runs = appendCells(w.runs, &r)
		w.crcs = append(w.crcs, r.CRCs...)
		for b := r.Block; b < r.Block+block.Index(r.Count); b++ {
			if f := &w.fetched[b]; f.data == nil || f.generation != r.Generation || f.written != r.Written {
				missing = append(missing, r)
				blocks += int(r.Count)
				break
			}
		}
	}
	if blocks == 0 {
		return nil
	}
	data := make([]byte, blocks*block.Size)
	parts, err := Parts(l, missing, data)
	for _, r := range missing {
		for b := r.Block; b < r.Block+block.Index(r.Count); b++ {
			w.fetched[b] = fetchedBlock{r.Generation, r.Written, data[:block.Size]}
			data = data[block.Size:]
		}
	}
	w.parts = parts
	return err
}

// fetch reads the parts from the store.
func (w *chunkRecall) fetch() {
	t := w.recaller.tier
	var err error
	var lost string // the object that could not be read
	t.loop.Do(loop.Cold, func() { lost, err = Fetch(t.ctx, t.cfg.Store, w.parts) }, func() {
		if err != nil {
			t.counters.ColdErrors++
			t.offloader.failed(err)
			if ofObject(err) {
				t.losses.judge(w.rep, w.of.query(w.view()), lost, func([]lostRange, bool) { w.fail(err) })
				return
			}
			w.fail(err)
			return
		}
		w.parts = nil
		if at, _ := w.rep.State().ChunkVersion(w.of.volume, w.of.chunk); at != w.version {
			w.scanChunk()
			return
		}
		w.propose()
	})
}

// propose proposes as many of the remaining runs as fit into one entry, and then continues with the
// rest.
func (w *chunkRecall) propose() {
	t := w.recaller.tier
	if t.stopping || !t.recaller.able(w.rep, w.view()) || w.rep.Full(w.of.volume) != "" {
		w.end(false)
		return
	}
	count, blocks := 0, 0
	for _, r := range w.runs {
		if blocks += int(r.Count); blocks > recallBlocks {
			blocks -= int(r.Count)
			break
		}
		count++
	}
	p := payload.New(blocks * block.Size)
	for at, i := p.Bytes(), 0; i < count; i++ {
		for b := w.runs[i].Block; b < w.runs[i].Block+block.Index(w.runs[i].Count); b++ {
			at = at[copy(at, w.fetched[b].data):]
		}
	}
	cmd := &wire.Command{Type: wire.CmdRecall, Cluster: t.cfg.Cluster, Volume: w.of.volume, Chunk: w.of.chunk,
		Block: w.runs[0].Block, Count: uint16(blocks), PayloadBytes: uint32(p.Len()), CRCs: w.crcs[:blocks],
		Recall: &wire.Recall{Version: w.version, Runs: w.runs[:count]}}
	cmd.SetView(w.view())
	bytes := p.Len()
	w.rep.Propose(cmd, p, func(res wire.ApplyResult, st wire.Status) {
		switch {
		case st == wire.StatusBusy:
			t.loop.After(t.cfg.Maintenance, w.scanChunk)
		case st != wire.StatusOK:
			w.end(false)
		case res.Outcome != wire.OutcomeApplied: // a client has changed the chunk, or the snapshot is gone
			w.scanChunk()
		default:
			t.counters.Recalled += uint64(bytes)
			if w.runs, w.crcs = w.runs[count:], w.crcs[blocks:]; len(w.runs) == 0 {
				w.next()
				return
			}
			w.propose()
		}
	})
}

// fail ends the work after an error. It also pauses the work on other chunks, so that unreadable
// chunks do not keep the store busy.
func (w *chunkRecall) fail(err error) {
	k := w.recaller
	if !k.tier.stopping {
		k.problem = block.Wrap(block.KindOf(err), err, "chunk %d of volume %v", w.of.chunk, w.of.volume)
	}
	k.tier.offloader.rest()
	w.end(false)
}

func (w *chunkRecall) end(back bool) {
	k := w.recaller
	k.busy--
	delete(k.atWork, w.of)
	w.done(back)
	if t := k.tier; !t.stopping {
		t.loop.Defer(k.walk)
	}
}

// appendCells appends a run of blocks, split at cell boundaries.
func appendCells(runs []block.ColdRun, r *index.Run) []block.ColdRun {
	for done := uint16(0); done < r.Count; {
		first := r.Block + block.Index(done)
		count := min(r.Count-done, block.MaxExtentBlocks-uint16(first)%block.MaxExtentBlocks)
		runs = append(runs, block.ColdRun{Block: first, Count: uint8(count), Generation: r.Generation,
			Written: r.Written})
		done += count
	}
	return runs
}
