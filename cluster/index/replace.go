package index

import (
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// copyChunk is a chunk that a Copy is working on.
type copyChunk struct {
	wantedChunk
	volume  *copyVolume
	extents []copyExtent
	crcs    []uint32
	record  chunkRecord
}

// copyExtent is an extent of the view.
type copyExtent struct {
	foundExtent
	live         uint16 // blocks that some view sees; bit 0 is the extent's first block
	inOlderRange uint16 // live blocks that belong in the older range
	need         uint16 // blocks that must come from the sender
	at           []seglog.Location
}

// Need is a run of blocks whose data must come from the sender.
type Need struct {
	// Key names the sender's extent; the run begins Skip blocks into it.
	Key  []byte
	Skip uint8
	// Record describes the run, with one CRC per block.
	Record seglog.Record

	extent *copyExtent
}

// Next selects up to count chunks to work on and returns the ones to replace. The caller must call Extents
// for each of these. An empty result does not mean that the copy is done, because all selected chunks may be
// ones to drop. Use Ended to detect the end.
func (c *Copy) Next(count int) (ids []ChunkID) {
	c.chunks, c.needs = nil, nil
	for len(c.chunks) < count && c.next < len(c.want) {
		w := c.want[c.next]
		if len(c.chunks) > 0 && c.chunks[0].dropped() != w.dropped() {
			break // a job needs its chunks in ascending order
		}
		c.want[c.next].record = nil
		c.next++
		k := &copyChunk{wantedChunk: w, volume: c.volumes[w.id.Volume]}
		c.chunks = append(c.chunks, k)
		if !w.dropped() {
			k.record, _ = decodeChunk(w.record) // Table has checked it
			ids = append(ids, w.id)
		}
	}
	c.ended = len(c.chunks) == 0
	return ids
}

// Ended reports whether Next found no more chunks.
func (c *Copy) Ended() bool { return c.ended }

// maxChunkRecords bounds the extents that a sender may claim for one chunk: one for each block in each of 512
// generations. 512 is four times the number of snapshots that the catalog allows per volume. The margin is
// needed because removed snapshots keep their extents until they are swept.
const maxChunkRecords = 512 * block.BlocksPerChunk

// Extents accepts records of a chunk's extents, in order. It fails with Corrupt if the records are invalid.
func (c *Copy) Extents(id ChunkID, recs []Record) error {
	for _, k := range c.chunks {
		if k.id != id {
			continue
		}
		if len(k.extents)+len(recs) > maxChunkRecords {
			return block.Errorf(block.Corrupt, "chunk %d of volume %d has more than %d extents",
				id.Chunk, id.Volume, maxChunkRecords)
		}
		for _, rec := range recs {
			if err := k.take(rec); err != nil {
				return err
			}
		}
		return nil
	}
	return block.Errorf(block.Internal, "index: extents of chunk %v, which nobody asked for", id)
}

// take decodes an extent record.
func (k *copyChunk) take(rec Record) (err error) {
	e := copyExtent{}
	var ok bool
	e.key, ok = decodeExtentKey(appendLocal(nil, 0, rec.Key))
	if !ok || e.key.older || e.key.volume != k.id.Volume || e.key.chunk != k.id.Chunk {
		return corrupt("extent key", rec.Key)
	}
	if n := len(k.extents); n > 0 {
		if last := &k.extents[n-1].key; e.key.block < last.block || e.key == *last {
			return corrupt("extent key", rec.Key)
		}
	}
	if k.crcs, err = decodeExtent(&e.storedExtent, e.key.block, rec.Value, k.crcs); err != nil {
		return err
	}
	if e.location.Kind == KindLocal && e.location.Framed {
		return block.Errorf(block.Unsupported,
			"chunk %d of volume %d has an extent with codec %d, which this build does not copy",
			k.id.Chunk, k.id.Volume, e.location.Codec)
	}
	k.extents = append(k.extents, e)
	return nil
}

// Compare returns the job that finds out which of the chunks' data the replica already has.
func (c *Copy) Compare() *Job {
	m := newMerger(c.r)
	return &Job{
		run: func() (err error) {
			if err := m.open(); err != nil {
				return err
			}
			for _, k := range c.chunks {
				if _, err = m.resolveCopy(k, compareCell); err != nil {
					break
				}
			}
			if cerr := m.it.Close(); err == nil {
				err = cerr
			}
			return err
		},
		finish: func() {
			for _, k := range c.chunks {
				for i := range k.extents {
					c.need(k, &k.extents[i])
				}
			}
			c.r.endJob(m)
		},
		failed: func() { c.r.endJob(m) },
	}
}

// need adds to c.needs the runs of e that must be fetched.
func (c *Copy) need(k *copyChunk, e *copyExtent) {
	runs(e.need, func(from, n uint8) {
		c.needs = append(c.needs, Need{
			Key: appendExtentKey(nil, 0, e.key)[headLen-1:], Skip: from, extent: e,
			Record: seglog.Record{
				Key:        c.r.key,
				Volume:     k.volume.in.record.Volume,
				Chunk:      k.id.Chunk,
				Block:      block.Index(e.key.block + uint16(from)),
				Generation: e.key.gen,
				Written:    e.key.written,
				CRCs:       e.crcs[from : from+n],
			},
		})
	})
}

// Needs returns the runs whose data must come from the sender. Compare must have finished.
func (c *Copy) Needs() []Need { return c.needs }

// Shorten leaves chunks to a later call of Next, until the others need at most the given number of blocks. It
// keeps the first chunk that needs any. It may be called between Compare and the first call of Placed.
func (c *Copy) Shorten(blocks int) {
	kept := 0 // runs
	for i, k := range c.chunks {
		end := kept
		for j := range k.extents {
			for ; end < len(c.needs) && c.needs[end].extent == &k.extents[j]; end++ {
				blocks -= len(c.needs[end].Record.CRCs)
			}
		}
		if blocks < 0 && kept > 0 {
			c.next -= len(c.chunks) - i
			for j, later := range c.chunks[i:] {
				c.want[c.next+j] = later.wantedChunk
			}
			c.chunks, c.needs = c.chunks[:i], c.needs[:kept]
			return
		}
		kept = end
	}
}

// Placed records that count blocks of a run, starting skip blocks into it, are durable on this disk.
// The parameter at is the location of the first of them. The blocks are protected from reuse until Replace
// has finished, or until Abandon.
func (c *Copy) Placed(n *Need, skip uint8, count int, at seglog.Location) {
	if n.extent.at == nil {
		n.extent.at = make([]seglog.Location, n.extent.count)
	}
	for i := range count {
		n.extent.at[int(n.Skip)+int(skip)+i] = seglog.Location{Segment: at.Segment, Block: at.Block + uint16(i)}
	}
	c.r.db.live.keep(at.Segment, count)
}

// Abandon releases the blocks that were placed for chunks that will not be replaced. The copy must
// not be used afterwards. It must have no job in flight.
func (c *Copy) Abandon() {
	c.letGo()
	c.chunks, c.needs = nil, nil
}

func (c *Copy) letGo() {
	for _, k := range c.chunks {
		for i := range k.extents {
			for _, at := range k.extents[i].at {
				if at.Segment != 0 {
					c.r.db.live.keep(at.Segment, -1)
				}
			}
			k.extents[i].at = nil
		}
	}
}

// Replace returns the job that replaces the replica's own chunks with those of the view. All runs
// in Needs must have been Placed.
func (c *Copy) Replace() *Job {
	r := c.r
	m := newMerger(r)
	m.batch = m.store.NewBatch()
	m.changes = make([]usageChange, len(c.sortedVolumes))
	before := make([]volumeUsage, len(c.sortedVolumes))
	for i, cv := range c.sortedVolumes {
		before[i] = cv.v.stored
	}
	after := slices.Clone(before)
	var dead []liveEdit
	return &Job{
		run: func() (err error) {
			if err := m.open(); err != nil {
				return err
			}
			for _, k := range c.chunks {
				m.volume, _ = slices.BinarySearchFunc(c.sortedVolumes, k.id.Volume,
					func(v *copyVolume, n uint32) int { return int(int64(v.in.number) - int64(n)) })
				if err = m.replaceChunk(k); err != nil {
					break
				}
			}
			if cerr := m.it.Close(); err == nil {
				err = cerr
			}
			if err != nil {
				return err
			}
			if dead, err = m.saveLive(); err != nil {
				return err
			}
			for i, cv := range c.sortedVolumes {
				after[i] = m.saveUsage(cv.in.number, i, before[i])
			}
			return m.store.Commit(m.batch)
		},
		finish: func() {
			for _, e := range m.set {
				r.db.live.set(e.segment, e.at, e.mask)
			}
			for i, cv := range c.sortedVolumes {
				cv.v.stored = after[i]
			}
			for _, k := range c.chunks {
				k.volume.v.chunks.remove(k.id.Chunk)
				if k.dropped() {
					continue
				}
				k.volume.v.chunks.set(k.id.Chunk, k.record.version)
				k.volume.v.chunks.describe(k.id.Chunk, &k.record)
			}
			c.letGo()
			c.chunks, c.needs = nil, nil
			r.settleJob(m, dead, r.committed)
		},
	}
}

// endJob ends a job that did not change the store.
func (r *Replica) endJob(m *storeMerger) {
	r.db.release(m.snap)
	r.busy = false
	r.resumeMoves()
}

// resolveCopy goes through a chunk cell by cell. For each cell, it determines which blocks of the view's
// extents are visible, and then invokes the callback. The callback's argument "in" holds the view's extents of
// the cell. During the callback, m.found holds the replica's own extents of the cell, the argument "own" holds
// a mask of live blocks for each of them (relative to the extent), and m.veils holds the cell's veils (see the
// type veil). resolveCopy returns the amount by which usageChange.newest changes if the chunk is replaced.
func (m *storeMerger) resolveCopy(k *copyChunk,
	each func(m *storeMerger, base uint16, in []copyExtent, own []uint16) error) (newest int, err error) {
	for base, i := uint16(0), 0; base < block.BlocksPerChunk; base += cellBlocks {
		from := i
		for i < len(k.extents) && k.extents[i].key.block < base+cellBlocks {
			i++
		}
		in := k.extents[from:i]
		m.cell.reset()
		m.cell.addMarkers(k.volume.union, k.id.Chunk)
		for j := range in {
			e := &in[j]
			m.cell.add(cellCandidate{gen: e.key.gen, written: e.key.written, layer: layerStore,
				from: uint8(e.key.block - base), count: e.count, src: j, local: e.location.Kind == KindLocal})
		}
		keep := k.volume.in.retention()
		m.cell.resolve(&keep)
		if m.olderRangeAllowed {
			m.cell.separate()
		}
		for j := range m.cell.cands {
			if c := &m.cell.cands[j]; c.layer == layerStore {
				in[c.src].live, in[c.src].inOlderRange = c.live>>c.from, c.inOlderRange>>c.from
			}
		}
		m.rangeMasks = m.cell.rangeMasks(m.rangeMasks[:0])
		newest += m.cell.newestMerged(m.rangeMasks)
		own, err := m.ownCell(k, base)
		if err != nil {
			return 0, err
		}
		newest -= m.cell.newestStored()
		if err := each(m, base, in, own); err != nil {
			return 0, err
		}
	}
	return newest, nil
}

// ownCell reads the replica's own extents of a cell into m.found and returns the live blocks of
// each.
func (m *storeMerger) ownCell(k *copyChunk, base uint16) ([]uint16, error) {
	m.found, m.crcs = m.found[:0], m.crcs[:0]
	m.cell.reset()
	if k.volume.v == nil {
		return nil, nil
	}
	if err := m.readCell(k.id.Volume, k.id.Chunk, base); err != nil || len(m.found) == 0 {
		return nil, err
	}
	m.cell.addMarkers(k.volume.v.saved, k.id.Chunk)
	m.addStored(base)
	keep := k.volume.v.retention()
	m.cell.resolve(&keep)
	own := make([]uint16, len(m.found))
	for j := range m.cell.cands {
		if c := &m.cell.cands[j]; c.layer == layerStore {
			own[c.src] = c.live >> c.from
		}
	}
	return own, nil
}

// ownLocation returns the location of block b of e, an extent of the view, if the replica already has
// that block on its disk. It searches the replica's own extents in m.found.
func (m *storeMerger) ownLocation(e *copyExtent, b uint8, own []uint16) (seglog.Location, bool) {
	at := e.key.block + uint16(b)
	for j := range m.found {
		o := &m.found[j]
		if o.key.gen != e.key.gen || o.key.written != e.key.written || o.location.Kind != KindLocal ||
			o.location.Framed ||
			at < o.key.block || at >= o.key.block+uint16(o.count) {
			continue
		}
		if i := at - o.key.block; own[j]&(1<<i) != 0 && o.crcs[i] == e.crcs[b] {
			return o.location.forward(i).At, true
		}
	}
	return seglog.Location{}, false
}

// compareCell determines which blocks of a cell must be fetched.
func compareCell(m *storeMerger, _ uint16, in []copyExtent, own []uint16) error {
	for i := range in {
		e := &in[i]
		if e.location.Kind != KindLocal {
			continue
		}
		for b := range e.count {
			if e.live&(1<<b) == 0 {
				continue
			}
			if _, held := m.ownLocation(e, b, own); !held {
				e.need |= 1 << b
			}
		}
	}
	return nil
}

// replaceChunk removes the replica's own extents of a chunk and writes those of the view. The
// result must be correct without the view's markers: only Finish stores them, and if an interrupted
// copy resumes, the sender may no longer have them.
func (m *storeMerger) replaceChunk(k *copyChunk) error {
	key := appendChunkKey(nil, m.local, k.id.Volume, k.id.Chunk)
	if k.dropped() {
		m.batch.Delete(key)
	} else {
		m.batch.Set(key, k.wantedChunk.record)
	}
	newest, err := m.resolveCopy(k, func(m *storeMerger, base uint16, in []copyExtent, own []uint16) error {
		for j := range m.found {
			o := &m.found[j]
			if o.hasLiveBits() {
				m.kill(o.location.At, 1<<o.count-1)
			}
			m.batch.Delete(appendExtentKey(m.key[:0], m.local, o.key))
		}
		for i := range in {
			if err := m.putCopy(&in[i], own); err != nil {
				return err
			}
		}
		for _, v := range m.rangeMasks {
			m.putZeros(k.id.Volume, k.id.Chunk, base, v)
		}
		return nil
	})
	m.changes[m.volume].newest += newest
	return err
}

// putCopy writes the visible blocks of an extent of the view, in runs that are contiguous on this
// disk.
func (m *storeMerger) putCopy(e *copyExtent, own []uint16) error {
	var err error
	locateRuns(e.live, e.inOlderRange, func(from, n uint8, older bool) {
		for n > 0 && err == nil {
			part := e.part(from, n)
			if e.location.Kind == KindLocal {
				if part, err = m.locateCopy(e, from, n, own); err != nil {
					return
				}
				m.set = append(m.set, liveEdit{part.location.At.Segment, part.location.At.Block, 1<<part.count - 1,
					m.volume})
			}
			key := e.key
			key.block, key.older = key.block+uint16(from), older
			m.put(key, &part)
			from, n = from+part.count, n-part.count
		}
	})
	return err
}

// locateCopy returns the longest prefix of the blocks [from, from+n) that is contiguous on this disk.
func (m *storeMerger) locateCopy(e *copyExtent, from, n uint8, own []uint16) (part storedExtent, err error) {
	for b := from; b < from+n; b++ {
		var at seglog.Location
		if e.at != nil {
			at = e.at[b]
		}
		if at.Segment == 0 {
			var ok bool
			if at, ok = m.ownLocation(e, b, own); !ok {
				return part, block.Errorf(block.Internal, "index: block %d of chunk %d, written by %v, was not fetched",
					e.key.block+uint16(b), e.key.chunk, e.key.written)
			}
		}
		if b == from {
			part.location = Location{Kind: KindLocal, At: at}
		} else if part.location.forward(uint16(b-from)) != (Location{Kind: KindLocal, At: at}) {
			break
		}
		part.count++
	}
	part.crcs = e.crcs[from : from+part.count]
	return part, nil
}
