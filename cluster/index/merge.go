package index

import (
	"encoding/binary"
	"maps"
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// StartCheckpoint freezes the state at Applied and returns the job that merges it into the store.
// The checkpoint is not durable until a flush has completed. That flush must start after Job.Finish.
// StartCheckpoint returns nil if a job of this replica is in flight, if the replica was removed, or if there is
// nothing to merge. There is nothing to merge if the store already has the replica and, since the last checkpoint,
// no entry was applied and no extent, range marker or volume record changed.
func (r *Replica) StartCheckpoint() *Job {
	if r.busy || r.removed || r.catalog && r.entries == 0 && r.updates == 0 && len(r.dirty) == 0 {
		return nil
	}
	f := r.freeze()
	m := newMerger(r)
	m.olderRangeAllowed = m.olderRangeAllowed || f.format >= formatOlderRange
	var out mergeResult
	return &Job{
		run: func() (err error) {
			out, err = m.checkpoint(f)
			return err
		},
		finish: func() { r.finishCheckpoint(f, m, out) },
	}
}

// frozenReplica is an immutable copy of a replica's state at one applied index.
type frozenReplica struct {
	applied uint64
	group   []byte
	catalog bool   // the store does not have the replica yet
	format  uint32 // format version that the checkpoint raises the store to; 0 leaves it unchanged
	volumes []frozenVolume
}

type frozenVolume struct {
	volume   *volumeState // for Finish; Run only uses number and id
	number   uint32
	id       block.VolumeID
	record   []byte // nil if unchanged
	value    []byte
	setValue bool
	was, now *rangeMarkers
	keep     viewRetention
	delta    *volumeDelta // may be nil
	usage    volumeUsage  // before the merge
	deleted  bool
}

func (r *Replica) freeze() *frozenReplica {
	f := &frozenReplica{applied: r.group.applied, group: appendGroup(nil, &r.group), catalog: !r.catalog}
	if format := formatOf(r.group.feature); format > r.db.format {
		f.format = format
	}
	changed := slices.Clone(r.touched)
	for _, v := range r.dirty {
		if v.delta == nil {
			changed = append(changed, v)
		}
	}
	slices.SortFunc(changed, func(a, b *volumeState) int { return int(int64(a.number) - int64(b.number)) })
	for _, v := range changed {
		fv := frozenVolume{volume: v, number: v.number, id: v.record.Volume, was: v.saved, now: v.markers,
			keep: v.retention(), delta: v.delta, usage: v.stored, deleted: v.record.Tombstone}
		fv.keep.list = slices.Clone(fv.keep.list)
		if v.dirty {
			fv.record = appendVolume(nil, v, v.floorVersion)
		}
		if v.valueDirty {
			fv.value, fv.setValue = v.record.VolumeValue, true
		}
		v.dirty, v.valueDirty = false, false
		v.sharing = true
		v.frozen, v.delta = v.delta, nil
		f.volumes = append(f.volumes, fv)
	}
	r.frozenBytes, r.bytes = r.bytes, 0
	r.updates, r.entries, r.offloaded = 0, 0, false
	r.touched, r.dirty = nil, nil
	return f
}

func (r *Replica) finishCheckpoint(f *frozenReplica, m *storeMerger, out mergeResult) {
	for i := range f.volumes {
		fv := &f.volumes[i]
		fv.volume.frozen = nil
		fv.volume.saved = fv.now
		fv.volume.stored = out.usage[i]
		fv.volume.finishCold(out.cold[i])
	}
	r.frozenBytes = 0
	r.catalog = true
	r.db.format = max(r.db.format, f.format)
	r.committed = f.applied
	r.settleJob(m, out.dead, f.applied)
}

// settleJob ends a job. It clears the live bits of the blocks that the job found dead, but protects those
// blocks from reuse until the next flush. It then applies the moves that were deferred during the job.
func (r *Replica) settleJob(m *storeMerger, dead []liveEdit, applied uint64) {
	db := r.db
	held := make(segmentHolds)
	for _, e := range dead {
		if n := db.live.clear(e.segment, e.at, e.mask); n > 0 {
			held[e.segment] += n
		}
	}
	db.live.hold(held)
	db.merged = append(db.merged, &committedMerge{replica: r, applied: applied, dead: held})
	db.release(m.snap)
	db.refresh()
	r.busy = false
	r.resumeMoves()
}

// liveEdit sets or clears live bits of a segment.
type liveEdit struct {
	segment seglog.SegmentID
	at      uint16
	mask    uint16 // relative to at
	volume  int    // index of the volume whose usage changes
}

// storeMerger works on the store for one replica, off the Loop. It shares only the snapshot, frozen
// state and live bits with the Loop.
type storeMerger struct {
	store      Store
	snap       *sharedSnapshot
	replica    seglog.ReplicaKey
	local      localID
	generation func(seglog.SegmentID) uint64
	live       *liveBits // only for narrow
	journal    *liveJournal

	batch             Batch
	it                *rangesIterator
	olderRangeAllowed bool // the store's format allows the older range
	journalAllowed    bool

	cell       cellResolver
	found      []foundExtent // stored extents of the cell
	rangeMasks []rangeMask
	crcs       []uint32
	key        []byte
	value      []byte
	set        []liveEdit
	dead       []liveEdit // blocks of stored extents
	unsaved    []liveEdit // dead blocks of the frozen delta
	cold       []coldEdit
	volume     int           // index of the current volume
	changes    []usageChange // by volume
	swept      sweepMark     // set if the job ends a sweep
}

// foundExtent is an extent read from the store.
type foundExtent struct {
	key extentKey
	storedExtent
}

type mergeResult struct {
	usage []volumeUsage // of each frozen volume, after the merge
	cold  [][]coldEdit
	dead  []liveEdit
}

func newMerger(r *Replica) *storeMerger {
	r.busy = true
	m := &storeMerger{store: r.db.store, snap: r.db.acquire(), replica: r.key, local: r.local,
		olderRangeAllowed: r.db.format >= formatOlderRange}
	m.generation, m.live, m.journal = r.db.generations(), &r.db.live, &r.journal
	m.journalAllowed = r.db.journalAllowed && len(r.db.live.segments) >= r.db.opts.JournalSegments
	return m
}

// generations copies the generations of all segments with live blocks, because SegmentGeneration
// may only be called on the Loop.
func (db *DB) generations() func(seglog.SegmentID) uint64 {
	if db.opts.SegmentGeneration == nil {
		return func(seglog.SegmentID) uint64 { return 0 }
	}
	now := make(map[seglog.SegmentID]uint64, len(db.live.segments))
	for s := range db.live.segments {
		now[s] = db.opts.SegmentGeneration(s)
	}
	return func(s seglog.SegmentID) uint64 { return now[s] }
}

// checkpoint merges the frozen state in key order and commits it.
func (m *storeMerger) checkpoint(f *frozenReplica) (out mergeResult, err error) {
	m.batch = m.store.NewBatch()
	m.changes = make([]usageChange, len(f.volumes))
	if err := m.open(); err != nil {
		return out, err
	}
	for i := range f.volumes {
		m.volume = i
		m.cold = nil
		if err = m.mergeVolume(&f.volumes[i]); err != nil {
			break
		}
		out.cold = append(out.cold, m.cold)
	}
	if cerr := m.it.Close(); err == nil {
		err = cerr
	}
	if err != nil {
		return out, err
	}
	if out.dead, err = m.saveLive(); err != nil {
		return out, err
	}
	out.usage = make([]volumeUsage, len(f.volumes))
	for i := range f.volumes {
		out.usage[i] = m.saveUsage(f.volumes[i].number, i, f.volumes[i].usage)
	}
	m.batch.Set(appendHead(nil, m.local, kindGroup), f.group)
	if f.format != 0 {
		setFormat(m.batch, f.format)
	}
	if f.catalog {
		m.batch.Set(appendCatalogKey(nil, m.replica), binary.LittleEndian.AppendUint32(nil, uint32(m.local)))
	}
	return out, m.store.Commit(m.batch)
}

func (m *storeMerger) open() (err error) {
	m.it, err = openRanges(m.snap, appendHead(nil, m.local, kindExtent), appendHead(nil, m.local, kindExtent+1))
	return err
}

func (m *storeMerger) mergeVolume(fv *frozenVolume) error {
	if fv.record != nil {
		m.batch.Set(appendVolumeKey(m.key[:0], m.local, kindVolume, fv.id), fv.record)
	}
	switch {
	case !fv.setValue:
	case len(fv.value) == 0:
		m.batch.Delete(appendVolumeKey(m.key[:0], m.local, kindValue, fv.id))
	default:
		m.batch.Set(appendVolumeKey(m.key[:0], m.local, kindValue, fv.id), fv.value)
	}
	diffMarkers(fv.was, fv.now, func(g block.Generation, s markerSpan) {
		m.batch.Delete(appendMarkerKey(m.key[:0], m.local, fv.number, g, s))
	}, func(g block.Generation, s markerSpan) {
		m.batch.Set(appendMarkerKey(m.key[:0], m.local, fv.number, g, s), appendVersion(m.value[:0], s.written))
	})
	if fv.delta == nil {
		return nil
	}
	for _, c := range slices.Sorted(maps.Keys(fv.delta.chunks)) {
		d := fv.delta.chunks[c]
		if err := m.mergeChunk(fv, c, d); err != nil {
			return err
		}
		if d.version != 0 || d.changed != 0 {
			if err := m.saveChunk(fv.number, c, d, fv.deleted); err != nil {
				return err
			}
		}
	}
	return nil
}

// saveChunk applies d to a chunk's record, and preserves the stored fields that d does not change.
func (m *storeMerger) saveChunk(volume uint32, c block.Chunk, d *chunkDelta, deleted bool) error {
	rec := chunkRecord{version: d.version, changed: d.version}
	m.key = appendChunkKey(m.key[:0], m.local, volume, c)
	if d.extras {
		old, err := recordOf(m.snap, m.local, volume, c)
		if err != nil {
			return err
		}
		rec.version, rec.changed, rec.objects = max(old.version, d.version), max(old.changed, d.version), old.objects
		rec.change(d)
	}
	if d.changed != 0 {
		// If the record has no version, the reaper has removed the stored record in the meantime. The volume's
		// floor version then stands in for the chunk's version.
		e := coldEdit{chunk: c, blocks: coldBlocks(rec.objects),
			gone: len(rec.objects) == 0 && (deleted || rec.version == 0)}
		m.cold = append(m.cold, e)
		if e.gone {
			m.batch.Delete(m.key)
			return nil
		}
	}
	m.value = appendChunk(m.value[:0], &rec)
	m.batch.Set(m.key, m.value)
	return nil
}

func (m *storeMerger) mergeChunk(fv *frozenVolume, c block.Chunk, d *chunkDelta) error {
	for i := 0; i < len(d.extents); {
		base := d.extents[i].block &^ (cellBlocks - 1)
		end := i
		for end < len(d.extents) && d.extents[end].block < base+cellBlocks {
			end++
		}
		if err := m.readCellFor(d.extents[i:end], fv.number, c, base); err != nil {
			return err
		}
		m.cell.reset()
		m.cell.addMarkers(fv.now, c)
		for j := i; j < end; j++ {
			m.cell.addExtent(&d.extents[j], layerFrozen, base, j)
		}
		m.addStored(base)
		m.cell.resolve(&fv.keep)
		m.changes[m.volume].newest += m.cell.newestMerged(nil) - m.cell.newestStored()
		m.rewriteStored(base)
		for j := range m.cell.cands {
			if k := &m.cell.cands[j]; k.layer == layerFrozen {
				m.writeFrozen(fv.number, c, base, d, k)
			}
		}
		i = end
	}
	return nil
}

// readCell reads the stored extents of a cell into m.found. Cells must be read in ascending order.
func (m *storeMerger) readCell(volume uint32, c block.Chunk, base uint16) error {
	m.found, m.crcs = m.found[:0], m.crcs[:0]
	if err := m.readRange(&m.it.main, volume, c, base); err != nil {
		return err
	}
	return m.readRange(&m.it.older, volume, c, base)
}

// readCellFor is like readCell, but skips the older range unless one of the new extents may relocate
// blocks that are stored there.
func (m *storeMerger) readCellFor(extents []deltaExtent, volume uint32, c block.Chunk, base uint16) error {
	m.found, m.crcs = m.found[:0], m.crcs[:0]
	if err := m.readRange(&m.it.main, volume, c, base); err != nil {
		return err
	}
	for i := range extents {
		e := &extents[i]
		if e.newest() {
			continue
		}
		elsewhere := e.live
		for j := range m.found {
			if f := &m.found[j]; f.key.gen == e.gen && f.key.written == e.written {
				elsewhere &^= overlap(e, f.key.block, f.count)
			}
		}
		if elsewhere != 0 {
			return m.readRange(&m.it.older, volume, c, base)
		}
	}
	return nil
}

// readRange reads a cell's extents from one key range into m.found.
func (m *storeMerger) readRange(at *rangeCursor, volume uint32, c block.Chunk, base uint16) error {
	m.key = appendExtentPrefix(m.key[:0], m.local, volume, c, base)
	for at.advance(m.key); at.valid; at.valid = at.it.Next() {
		k, ok := decodeExtentKey(at.it.Key())
		if !ok {
			return corrupt("extent key", at.it.Key())
		}
		if k.volume != volume || k.chunk != c || k.block >= base+cellBlocks {
			break
		}
		if err := m.take(k, at.it.Value()); err != nil {
			return err
		}
	}
	return at.it.Err()
}

// addStored adds the extents in m.found to the cell, which begins at block base.
func (m *storeMerger) addStored(base uint16) {
	for i := range m.found {
		e := &m.found[i]
		m.cell.add(cellCandidate{gen: e.key.gen, written: e.key.written, layer: layerStore,
			from:  uint8(e.key.block - base),
			count: e.count, src: i, local: e.hasLiveBits() && !e.key.older, older: e.key.older})
	}
}

// take adds an extent to m.found.
func (m *storeMerger) take(k extentKey, value []byte) (err error) {
	e := foundExtent{key: k}
	if m.crcs, err = decodeExtent(&e.storedExtent, k.block, value, m.crcs); err != nil {
		return err
	}
	m.found = append(m.found, e)
	return nil
}

// rewriteStored removes dead extents from the store, and moves hidden blocks to the older range. A partly
// dead extent of the main range stays unchanged as long as other extents in that range hide its dead blocks.
// Otherwise the extent is split, and each live part is stored under its own key. This way no two stored extents name
// the same bytes, and no dead block reappears when a marker is forgotten or a newer extent moves to the other range.
func (m *storeMerger) rewriteStored(base uint16) {
	enter := m.olderRangeAllowed && m.cell.separate()
	stays := func(k *cellCandidate) bool {
		if k.older {
			return k.live == k.cover
		}
		return k.inOlderRange == 0 && (k.live == k.cover || !enter && k.live != 0 && k.live == k.plain && !k.tied)
	}
	for i := range m.cell.cands {
		k := &m.cell.cands[i]
		if k.layer != layerStore {
			continue
		}
		e := &m.found[k.src]
		if e.hasLiveBits() {
			m.kill(e.location.At, (k.cover&^k.live)>>k.from)
		}
		if !stays(k) {
			m.key = appendExtentKey(m.key[:0], m.local, e.key)
			m.batch.Delete(m.key)
		}
	}
	for i := range m.cell.cands {
		k := &m.cell.cands[i]
		if k.layer != layerStore || stays(k) {
			continue
		}
		e := &m.found[k.src]
		locateRuns(k.live, k.inOlderRange, func(from, n uint8, older bool) {
			part := e.part(from-k.from, n)
			key := e.key
			key.block, key.older = base+uint16(from), older
			m.put(key, &part)
		})
	}
}

func (m *storeMerger) put(k extentKey, e *storedExtent) {
	m.key = appendExtentKey(m.key[:0], m.local, k)
	m.value = appendExtent(m.value[:0], e)
	m.batch.Set(m.key, m.value)
}

// writeFrozen writes the live parts of a new extent.
func (m *storeMerger) writeFrozen(volume uint32, c block.Chunk, base uint16, d *chunkDelta, k *cellCandidate) {
	e := &d.extents[k.src]
	live := k.live >> k.from
	if e.local() {
		if dead := e.live &^ live; dead != 0 {
			m.unsaved = append(m.unsaved, liveEdit{e.segment, e.at, dead, m.volume})
		}
		if live != 0 {
			m.set = append(m.set, liveEdit{e.segment, e.at, live, m.volume})
		}
	}
	locateRuns(live, k.inOlderRange>>k.from, func(from, n uint8, older bool) {
		s := storedExtent{count: n, location: Location{Kind: KindZero}}
		if !e.zero() {
			s.location = d.locate(e, uint16(from))
			s.crcs = d.crcsOf(e)[from : from+n]
		}
		m.put(extentKey{volume, c, e.block + uint16(from), e.gen, e.written, older}, &s)
	})
}

func (m *storeMerger) kill(at seglog.Location, mask uint16) {
	if mask != 0 {
		m.dead = append(m.dead, liveEdit{at.Segment, at.Block, mask, m.volume})
	}
}

// killAll marks all blocks of a bitmap as dead.
func (m *storeMerger) killAll(s seglog.SegmentID, b liveBitmap) {
	for i, w := range b {
		for j := range 4 {
			m.kill(seglog.Location{Segment: s, Block: uint16(i*64 + 16*j)}, uint16(w>>(16*j)))
		}
	}
}
