package index

import (
	"bytes"
	"slices"

	"firn.io/firn/internal/block"
)

// reapCursor is the reaper's position, and the marker that it is working on.
type reapCursor struct {
	gen  block.Generation
	span markerSpan
	next block.Chunk
}

// reapSpans bounds the markers of one reaper job, because they are all removed from memory in a single
// turn of the Loop.
const reapSpans = 512

// reapStep is one step of a reaper job: part of one marker's range.
type reapStep struct {
	volume  *volumeState // for Finish; Run only uses number
	number  uint32
	gen     block.Generation
	span    markerSpan
	from    block.Chunk
	budget  int
	markers *rangeMarkers
	keep    viewRetention
	usage   volumeUsage
	scanned block.Chunk          // everything below is done
	kept    map[block.Chunk]bool // chunks that still have extents in the store
	sweep   sweepProgress        // not zero: a step of a sweep, without a marker
}

// StartReap returns a job that removes extents hidden by range markers or deletions, and eventually the
// markers themselves (S3). If there are no markers to reap, it sweeps the extents that only dropped views
// saw. The job examines roughly the given number of extents. StartReap returns nil if there is nothing to
// reap, if a job of this replica is in flight, or if the markers are not in a checkpoint yet.
func (r *Replica) StartReap(extents int) *Job {
	if r.busy || r.removed || r.spans+r.sweeps == 0 || r.installing != nil {
		return nil
	}
	steps := r.nextReaping()
	if len(steps) == 0 {
		steps = r.nextSweep()
	}
	if len(steps) == 0 {
		return nil
	}
	m := newMerger(r)
	var out mergeResult
	return &Job{
		run: func() (err error) {
			out, err = m.reap(steps, max(extents, 1))
			return err
		},
		finish: func() { r.finishReap(steps, m, out) },
	}
}

// nextReaping returns one step per marker for up to reapSpans checkpointed markers, all from the same
// layer of one volume.
func (r *Replica) nextReaping() (steps []*reapStep) {
	merged := block.MakeVersion(r.group.era, r.committed)
	for _, v := range r.sortedVolumes {
		// Like a sweep, the reaper waits until a checkpoint includes the last drop. Otherwise blocks of the
		// dropped view could still be in the delta, or be replayed into the delta, after their marker is gone (T10).
		if v.sweeping.since > r.committed {
			continue
		}
		for i := range v.markers.layers {
			l := &v.markers.layers[i]
			for _, s := range l.spans {
				if s.written > merged {
					continue
				}
				if len(steps) == reapSpans {
					return steps
				}
				from := s.from
				if c := &v.reapCursor; c.gen == l.gen && c.span.written == s.written &&
					c.next >= s.from && c.next < s.to {
					from = c.next
				}
				if len(steps) > 0 {
					steps = append(steps, steps[0].next(s, from))
					continue
				}
				keep := v.retention()
				keep.list = slices.Clone(keep.list)
				steps = append(steps, &reapStep{volume: v, number: v.number, gen: l.gen, span: s, from: from,
					markers: v.saved, keep: keep, usage: v.stored})
			}
			if len(steps) > 0 {
				return steps
			}
		}
	}
	return nil
}

// next returns a step of the same job for another marker of the layer.
func (s *reapStep) next(marker markerSpan, from block.Chunk) *reapStep {
	other := *s
	other.span, other.from = marker, from
	return &other
}

// reap carries out steps until the budget is used up. The remaining steps record no progress.
func (m *storeMerger) reap(steps []*reapStep, budget int) (out mergeResult, err error) {
	first := steps[0]
	m.batch = m.store.NewBatch()
	m.changes = make([]usageChange, 1)
	if err := m.open(); err != nil {
		return out, err
	}
	for _, s := range steps {
		s.budget = budget
		if err = m.reapExtents(s); err == nil && s.sweep == (sweepProgress{}) {
			err = m.reapRecords(s)
		}
		if budget = s.budget; err != nil || budget <= 0 {
			break
		}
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
	if first.sweep != (sweepProgress{}) && first.scanned == first.span.to {
		m.swept = first.keep.mark()
	}
	out.usage = []volumeUsage{m.saveUsage(first.number, 0, first.usage)}
	return out, m.store.Commit(m.batch)
}

// reapExtents removes extents in the step's range that no view sees. It stops at a chunk boundary
// once the budget is used up.
func (m *storeMerger) reapExtents(s *reapStep) error {
	end := appendExtentPrefix(nil, m.local, s.number, s.span.to, 0)
	m.it.Seek(appendExtentPrefix(nil, m.local, s.number, s.from, 0))
	var gone deadRanges
	for m.it.first() != nil && bytes.Compare(m.it.Key(), end) < 0 {
		k, ok := decodeExtentKey(m.it.Key())
		if !ok {
			return corrupt("extent key", m.it.Key())
		}
		if s.budget <= 0 && k.chunk != s.scanned {
			s.scanned = k.chunk
			gone.write(m.batch)
			return nil
		}
		s.scanned = k.chunk
		base := k.block &^ (cellBlocks - 1)
		if err := m.readCell(s.number, k.chunk, base); err != nil {
			return err
		}
		s.budget -= len(m.found)
		m.reapCell(s, k.chunk, base, &gone)
	}
	gone.write(m.batch)
	s.scanned = s.span.to
	return m.it.Err()
}

// reapCell removes the dead extents of a cell. m.found must hold all its stored extents.
func (m *storeMerger) reapCell(s *reapStep, c block.Chunk, base uint16, gone *deadRanges) {
	m.cell.reset()
	m.cell.addMarkers(s.markers, c)
	m.addStored(base)
	m.cell.resolve(&s.keep)
	m.changes[0].newest -= m.cell.newestStored()
	alive := false
	for i := range m.cell.cands {
		k := &m.cell.cands[i]
		alive = alive || k.layer == layerStore && k.live != 0
	}
	if !alive {
		for i := range m.found {
			e := &m.found[i]
			if e.hasLiveBits() {
				m.kill(e.location.At, 1<<e.count-1)
			}
			m.key = appendExtentKey(m.key[:0], m.local, e.key)
			gone[m.key[headLen-1]-kindExtent].add(m.key)
		}
		return
	}
	gone.write(m.batch)
	if s.kept == nil {
		s.kept = make(map[block.Chunk]bool)
	}
	s.kept[c] = true
	m.rewriteStored(base)
	m.leaveZeros(s, c, base)
}

// leaveZeros writes zero extents where data of an older generation would show through once the
// marker is forgotten.
func (m *storeMerger) leaveZeros(s *reapStep, c block.Chunk, base uint16) {
	m.rangeMasks = slices.DeleteFunc(m.cell.rangeMasks(m.rangeMasks[:0]),
		func(v rangeMask) bool { return v.gen != s.gen || v.written != s.span.written })
	for _, v := range m.rangeMasks {
		m.putZeros(s.number, c, base, v)
	}
	m.changes[0].newest += m.cell.newestMerged(m.rangeMasks)
}

// putZeros writes zero extents that have the same effect on a cell as the marker.
func (m *storeMerger) putZeros(volume uint32, c block.Chunk, base uint16, v rangeMask) {
	runs(v.blocks, func(from, n uint8) {
		m.put(extentKey{volume, c, base + uint16(from), v.gen, v.written, false},
			&storedExtent{count: n, location: Location{Kind: KindZero}})
	})
}

// reapRecords removes the records of chunks that have nothing left, and raises the versions of the other
// chunks to the marker's version.
func (m *storeMerger) reapRecords(s *reapStep) error {
	from := appendChunkKey(nil, m.local, s.number, s.from)
	to := appendChunkKey(nil, m.local, s.number, s.scanned)
	return scan(m.snap, from, to, func(key, value []byte) error {
		_, c, ok := decodeChunkKey(key)
		rec, err := decodeChunk(value)
		switch {
		case !ok || err != nil:
			return corrupt("chunk record", value)
		case rec.version > s.span.written:
		case s.kept[c], len(rec.objects) > 0: // objects stay named until they are deleted (T3)
			rec.version = s.span.written
			rec.changed = max(rec.changed, rec.version)
			m.value = appendChunk(m.value[:0], &rec)
			m.batch.Set(key, m.value)
		default:
			m.batch.Delete(key)
		}
		return nil
	})
}

// finishReap applies the steps to memory and forgets the markers whose range is done. The next
// checkpoint saves the removal of the marker and the floor version. Until then, a restart finds the
// marker again.
func (r *Replica) finishReap(steps []*reapStep, m *storeMerger, out mergeResult) {
	steps[0].volume.stored = out.usage[0]
	for _, s := range steps {
		if s.sweep != (sweepProgress{}) {
			r.finishSweep(s)
		} else if s.scanned > s.from {
			r.finishStep(s)
		}
	}
	r.settleJob(m, out.dead, r.committed)
}

func (r *Replica) finishStep(s *reapStep) {
	v := s.volume
	for c, ok := v.chunks.next(s.from); ok && c < s.scanned; c, ok = v.chunks.next(c + 1) {
		at, _ := v.chunks.get(c)
		switch {
		case at > s.span.written:
		case s.kept[c], v.chunks.cold(c) > 0, v.delta != nil && v.delta.chunks[c] != nil:
			v.chunks.set(c, s.span.written)
		default:
			v.chunks.remove(c)
		}
	}
	v.reapCursor = reapCursor{gen: s.gen, span: s.span, next: s.scanned}
	if s.scanned == s.span.to {
		r.ownMarkers(v)
		before := v.markers.count()
		v.markers.remove(s.gen, s.span)
		r.spans += v.markers.count() - before
		v.floorVersion = max(v.floorVersion, s.span.written)
		r.soil(v)
	}
}

// deadRanges holds one deadRange for the main range and one for the older range.
type deadRanges [2]deadRange

func (d *deadRanges) write(b Batch) {
	for i := range d {
		d[i].write(b)
	}
}

// deadRange collects neighbouring keys, to delete them with one call.
type deadRange struct {
	first, last []byte
	count       int
}

func (d *deadRange) add(key []byte) {
	if d.count == 0 {
		d.first = append(d.first[:0], key...)
	}
	d.last = append(d.last[:0], key...)
	d.count++
}

// write deletes the collected keys. The store must not have any other keys between them.
func (d *deadRange) write(b Batch) {
	switch d.count {
	case 0:
	case 1:
		b.Delete(d.first)
	default:
		d.last = append(d.last, 0)
		b.DeleteRange(d.first, d.last)
	}
	d.count = 0
}

// StartRemove removes a replica from memory at once and returns the job that removes it from the
// store. The next flush releases its blocks. StartRemove returns nil if the replica was already
// removed, or if it has a job in flight.
func (db *DB) StartRemove(r *Replica) *Job {
	if r.busy || r.removed {
		return nil
	}
	r.removed = true
	delete(db.replicas, r.key)
	m := newMerger(r)
	return &Job{
		run: func() error {
			m.batch = m.store.NewBatch()
			m.batch.Delete(appendCatalogKey(nil, r.key))
			m.batch.DeleteRange(appendHead(nil, m.local, 0), appendHead(nil, m.local+1, 0))
			saved := savedLive{snap: m.snap, local: m.local, generation: m.generation}
			if err := saved.each(0, lastBand, m.killAll); err != nil {
				return err
			}
			return m.store.Commit(m.batch)
		},
		finish: func() {
			for _, v := range r.sortedVolumes {
				if v.delta == nil {
					continue
				}
				for _, d := range v.delta.chunks {
					for i := range d.extents {
						if e := &d.extents[i]; e.local() {
							db.live.clear(e.segment, e.at, e.live)
						}
					}
				}
			}
			r.settleJob(m, m.dead, 0)
		},
	}
}
