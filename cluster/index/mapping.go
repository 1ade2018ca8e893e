package index

import (
	"bytes"
	"slices"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// MapQuery asks which blocks in the chunks [From, To) hold data. It covers only the chunks that belong to the group.
type MapQuery struct {
	Volume     block.VolumeID
	Generation block.Generation
	From, To   block.Chunk
	// Since, if not 0, is an older generation that has a view. The runs then list only the changes since that
	// view: blocks that were written later, even with identical content, and blocks that are now zero but
	// hold data in that view.
	Since block.Generation
	// Max is the approximate number of runs to return. A chunk is never split, so there may be a
	// few more.
	Max int
}

// Limits on what one mapping copies from memory, because the copy is made on the Loop.
const (
	maxMapChunks  = 256
	maxMapExtents = 8192
)

// Mapping is the answer to a MapQuery. It is used like a Lookup, and also shows a consistent view.
type Mapping struct {
	db      *DB
	local   localID
	volume  uint32
	q       MapQuery
	applied block.Version
	snap    *sharedSnapshot // set while the store must be read
	chunks  []mapChunk
	covered block.Chunk
	runs    []wire.Run
}

// mapChunk holds a chunk's in-memory extents and range markers.
type mapChunk struct {
	chunk   block.Chunk
	delta   []deltaExtent // a copy
	frozen  []deltaExtent
	marked  bool
	gen     block.Generation // of the newest marker, if marked
	written block.Version
	before  mapSlot // the newest marker that the view of Since sees
}

// Map starts a mapping. It skips chunks that hold nothing, or nothing newer than a range marker,
// without reading the store.
func (r *Replica) Map(q MapQuery) *Mapping {
	m := &Mapping{db: r.db, local: r.local, q: q, applied: r.AppliedVersion(), covered: q.To}
	v := r.volumes[q.Volume]
	if v == nil || v.record.Tombstone {
		return m
	}
	m.volume = v.number
	extents := 0
	for c, ok := v.chunks.next(q.From); ok && c < q.To; c, ok = v.chunks.next(c + 1) {
		if len(m.chunks) == maxMapChunks || extents > maxMapExtents {
			m.covered = c
			break
		}
		last, _ := v.chunks.get(c)
		mc := mapChunk{chunk: c}
		mc.gen, mc.written, mc.marked = v.markers.newest(c, q.Generation)
		older := q.Since != 0 && mc.gen > q.Since // the older view may see blocks that the marker hides
		if mc.marked && mc.written >= last && !older {
			continue
		}
		if gen, written, ok := v.markers.newest(c, q.Since); ok && q.Since != 0 {
			mc.before = mapSlot{slotMarked, gen, written}
		}
		if v.delta != nil && v.delta.chunks[c] != nil {
			mc.delta = slices.Clone(v.delta.chunks[c].extents)
			extents += len(mc.delta)
		}
		if v.frozen != nil && v.frozen.chunks[c] != nil {
			mc.frozen = v.frozen.chunks[c].extents
		}
		m.chunks = append(m.chunks, mc)
	}
	if len(m.chunks) > 0 {
		m.snap = r.db.acquire()
	}
	return m
}

// Applied returns the version of the state that the mapping shows.
func (m *Mapping) Applied() block.Version { return m.applied }

// Pending reports whether the store must be read.
func (m *Mapping) Pending() bool { return m.snap != nil }

// Load reads the store. It blocks, may be called off the Loop, and must only be called once.
func (m *Mapping) Load() (err error) {
	it, err := iterate(m.snap, appendExtentPrefix(nil, m.local, m.volume, m.q.From, 0),
		appendExtentPrefix(nil, m.local, m.volume, m.covered, 0),
		m.q.Generation != block.GenerationLatest || m.q.Since != 0)
	if err != nil {
		return err
	}
	defer func() {
		if cerr := it.Close(); err == nil {
			err = cerr
		}
	}()
	walk := mapWalk{it: it}
	for i := range m.chunks {
		if err := m.resolve(&m.chunks[i], &walk); err != nil {
			return err
		}
		if len(m.runs) >= m.q.Max && i+1 < len(m.chunks) {
			m.covered = m.chunks[i+1].chunk
			break
		}
	}
	return nil
}

// mapSlot is the newest version of a block found so far.
type mapSlot struct {
	state   slotState
	gen     block.Generation
	written block.Version
}

const slotMarked = slotData + 1

func (s *mapSlot) offer(gen block.Generation, written block.Version, state slotState) {
	if s.state == slotEmpty || gen > s.gen || gen == s.gen && written > s.written {
		*s = mapSlot{state, gen, written}
	}
}

// mapViews holds the newest version found so far of each block of a chunk. The field now is for the view
// being mapped. The field before is for the view of MapQuery.Since, if Since is set.
type mapViews struct {
	now, before [block.BlocksPerChunk]mapSlot
}

// offer offers count blocks of an extent to the views that see its generation.
func (m *Mapping) offer(v *mapViews, from uint16, count uint8, gen block.Generation, written block.Version, zero bool) {
	state := slotData
	if zero {
		state = slotZero
	}
	for b := from; gen <= m.q.Generation && b < from+uint16(count); b++ {
		v.now[b].offer(gen, written, state)
		if gen <= m.q.Since {
			v.before[b].offer(gen, written, state)
		}
	}
}

type mapWalk struct {
	it    Iterator
	valid bool
	crcs  []uint32
}

func (m *Mapping) resolve(mc *mapChunk, w *mapWalk) error {
	var views mapViews
	for _, layer := range [][]deltaExtent{mc.delta, mc.frozen} {
		for i := range layer {
			e := &layer[i]
			m.offer(&views, e.block, e.count, e.gen, e.written, e.zero())
		}
	}
	for i := range views.now {
		if mc.marked {
			views.now[i].offer(mc.gen, mc.written, slotMarked)
		}
		if mc.before.state == slotMarked {
			views.before[i].offer(mc.before.gen, mc.before.written, slotMarked)
		}
	}
	if err := m.stored(mc.chunk, w, &views); err != nil {
		return err
	}
	if m.q.Since != 0 {
		m.compare(&views)
	}
	m.emit(mc.chunk, views.now[:])
	return nil
}

// compare clears the slots of v.now that have not changed since the older view.
func (m *Mapping) compare(v *mapViews) {
	for i := range v.now {
		switch now := &v.now[i]; {
		case now.state == slotEmpty:
		case now.gen <= m.q.Since:
			now.state = slotEmpty
		case now.state == slotData:
		case v.before[i].state == slotData:
			now.state = slotZero
		default:
			now.state = slotEmpty
		}
	}
}

// stored offers the stored extents of a chunk to views. Chunks must come in ascending order.
func (m *Mapping) stored(c block.Chunk, w *mapWalk, views *mapViews) (err error) {
	start := appendExtentPrefix(nil, m.local, m.volume, c, 0)
	if !w.valid || bytes.Compare(w.it.Key(), start) < 0 {
		w.valid = w.it.Seek(start)
	}
	for ; w.valid; w.valid = w.it.Next() {
		k, ok := decodeExtentKey(w.it.Key())
		if !ok {
			return corrupt("extent key", w.it.Key())
		}
		if k.chunk != c {
			break
		}
		var e storedExtent
		if w.crcs, err = decodeExtent(&e, k.block, w.it.Value(), w.crcs[:0]); err != nil {
			return err
		}
		m.offer(views, k.block, e.count, k.gen, k.written, e.location.Kind == KindZero)
	}
	return w.it.Err()
}

func (m *Mapping) emit(c block.Chunk, slots []mapSlot) {
	first := len(m.runs)
	for b := range slots {
		var state block.ExtentState
		switch slots[b].state {
		case slotData:
			state = block.Data
		case slotZero:
			state = block.Zero
		default:
			continue
		}
		if n := len(m.runs); n > first && m.runs[n-1].State == state &&
			int(m.runs[n-1].Block)+int(m.runs[n-1].Count) == b {
			m.runs[n-1].Count++
			continue
		}
		m.runs = append(m.runs, wire.Run{Chunk: c, Block: block.Index(b), Count: 1, State: state})
	}
}

// Runs returns the runs of data and of zero extents, in order. All other blocks below Covered are
// holes, or are hidden by a range marker, or have not changed since MapQuery.Since. A pending mapping
// must be loaded first.
func (m *Mapping) Runs() []wire.Run { return m.runs }

// Covered returns the chunk at which to continue, or To if nothing is left.
func (m *Mapping) Covered() block.Chunk { return m.covered }

// Release ends the use of m. It is called on the Loop, when Load is not running.
func (m *Mapping) Release() {
	if m.snap != nil {
		m.db.release(m.snap)
		m.snap = nil
	}
}
