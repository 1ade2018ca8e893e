package index

import (
	"bytes"
	"cmp"
	"maps"
	"math/bits"
	"slices"

	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// saveLive updates the replica's saved live bits to match the batch (S9) and returns the bits that
// are now dead. It clears bits before it sets others, so that a block that is written again in its
// old place stays live.
func (m *storeMerger) saveLive() ([]liveEdit, error) {
	slices.SortFunc(m.dead, bySegment)
	slices.SortFunc(m.set, bySegment)
	// A partly dead extent reports its dead blocks again at each merge of its cell.
	m.live.narrow(m.dead)
	entries := make(map[bandID][]byte)
	m.encodeEdits(entries, m.dead, false)
	m.encodeEdits(entries, m.set, true)
	if err := m.saveEntries(entries); err != nil {
		return nil, err
	}
	dead := append(m.dead, m.unsaved...)
	spare(dead, m.set)
	return dead, nil
}

func bySegment(a, b liveEdit) int { return cmp.Compare(a.segment, b.segment) }

// encodeEdits adds edits to the entries of their bands, and to the usage of their volumes.
func (m *storeMerger) encodeEdits(entries map[bandID][]byte, edits []liveEdit, set bool) {
	for _, e := range edits {
		n := bits.OnesCount16(e.mask)
		if n == 0 {
			continue
		}
		if !set {
			n = -n
		}
		m.changes[e.volume].blocks += n
		id := bandOf(e.segment)
		entries[id] = appendEdit(entries[id], journalEdit{uint8(e.segment % bandSegments), set, e.at, e.mask})
	}
}

// spare removes from dead the blocks that are in set.
func spare(dead, set []liveEdit) {
	var again liveBits
	for _, e := range set {
		again.set(e.segment, e.at, e.mask)
	}
	for i, e := range dead {
		if s := again.segments[e.segment]; s != nil {
			dead[i].mask &^= s.bits.get(e.at, e.mask)
		}
	}
}

// saveEntries folds the bands that are due, and appends the entries of the others to their journals.
func (m *storeMerger) saveEntries(entries map[bandID][]byte) error {
	j, ids := m.journal, slices.Sorted(maps.Keys(entries))
	for _, id := range ids {
		b := j.band(id)
		before := b.weight
		b.weight += entryWeight
		if err := decodeEntry(entries[id], b.note); err != nil {
			return err
		}
		if m.journalAllowed && b.weight < b.cost() {
			j.credit += b.weight - before
		} else if err := m.fold(id, entries[id]); err != nil {
			return err
		}
	}
	for id, ok := j.spend(); ok; id, ok = j.spend() {
		if err := m.fold(id, entries[id]); err != nil {
			return err
		}
	}
	ids = slices.DeleteFunc(ids, func(id bandID) bool { return j.bands[id] == nil })
	for _, id := range ids {
		m.key = appendJournalKey(m.key[:0], m.local, id, j.bands[id].entries)
		m.batch.Set(m.key, entries[id])
		j.bands[id].entries++
	}
	if len(ids) > 0 {
		setFormat(m.batch, formatJournal)
	}
	return nil
}

// fold applies a band's journal to its records, and then the entry last, which is not in the store and may be nil.
func (m *storeMerger) fold(id bandID, last []byte) error {
	b := m.journal.bands[id]
	delete(m.journal.bands, id)
	var now bandBits
	var keys, old [bandSegments][]byte
	for i := range now {
		if liveBitmap(b.touched[:]).get(uint16(i), 1) == 0 {
			continue
		}
		keys[i] = appendLiveKey(nil, m.local, id.segment(i), m.generation(id.segment(i)))
		value, ok, err := m.snap.Get(nil, keys[i])
		if ok {
			old[i] = value
			err = now[i].decode(value)
		}
		if err != nil {
			return err
		}
	}
	for n := range b.entries {
		m.key = appendJournalKey(m.key[:0], m.local, id, n)
		entry, _, err := m.snap.Get(nil, m.key) // one that is missing does not decode
		if err := cmp.Or(err, decodeEntry(entry, now.apply)); err != nil {
			return err
		}
		m.batch.Delete(m.key)
	}
	if last != nil {
		if err := decodeEntry(last, now.apply); err != nil {
			return err
		}
	}
	for i, key := range keys {
		if now[i].count() > 0 {
			if m.value = appendBitmap(m.value[:0], now[i]); !bytes.Equal(m.value, old[i]) {
				m.batch.Set(key, m.value)
			}
		} else if old[i] != nil {
			m.batch.Delete(key)
		}
	}
	return nil
}

// foldAllBands is how many bands foldAll writes between two flushes: up to 32 MiB with the default segments.
const foldAllBands = 64

// foldAll takes the store back to its format before formatJournal. It is a part of Open. Each batch leaves the
// same live bits, and the format falls with the last one, so a crash only leaves less to do.
func (db *DB) foldAll() error {
	save := func(b Batch) error {
		if err := db.store.Commit(b); err != nil {
			return err
		}
		db.refresh()
		return db.store.Flush()
	}
	for _, r := range db.Replicas() {
		for ids := range slices.Chunk(slices.Sorted(maps.Keys(r.journal.bands)), foldAllBands) {
			m := &storeMerger{snap: db.snap, local: r.local, journal: &r.journal, generation: db.segmentGeneration,
				batch: db.store.NewBatch()}
			for _, id := range ids {
				if err := m.fold(id, nil); err != nil {
					return err
				}
			}
			if err := save(m.batch); err != nil {
				return err
			}
		}
	}
	b := db.store.NewBatch()
	b.Delete(formatKey(formatJournal))
	return save(b)
}

// savedLive reads the live bits that the store has of one replica: its records, changed by its journals.
type savedLive struct {
	snap  Snapshot
	local localID
	// generation, if set, makes the records of other generations void.
	generation func(seglog.SegmentID) uint64

	journal liveJournal // describes the entries that were read
	bits    bandBits
}

// each calls f with the bits of the segments in the bands [first, last]. It may leave out segments without live
// blocks. f must not keep the bitmap.
func (s *savedLive) each(first, last bandID, f func(seglog.SegmentID, liveBitmap)) (err error) {
	var records, entries rangeCursor
	from := appendLiveKey(nil, s.local, first.segment(0), 0)
	if records.it, err = s.snap.Iterate(from, appendHead(nil, s.local, kindLive+1)); err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, records.it.Close()) }()
	records.valid = records.it.Seek(from)
	from = appendJournalKey(nil, s.local, first, 0)
	if entries.it, err = s.snap.Iterate(from, appendHead(nil, s.local, kindJournal+1)); err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, entries.it.Close()) }()
	entries.valid = entries.it.Seek(from)
	for id := first; id <= last; {
		nextRecord, err := s.readRecords(&records, id)
		if err != nil {
			return err
		}
		nextEntry, err := s.readEntries(&entries, id)
		if err != nil {
			return err
		}
		for i, b := range s.bits {
			if len(b) > 0 {
				f(id.segment(i), b)
				s.bits[i] = b[:0]
			}
		}
		id = min(nextRecord, nextEntry)
	}
	return nil
}

// readRecords reads the records of a band into s.bits, and returns the next band that has any.
func (s *savedLive) readRecords(c *rangeCursor, id bandID) (next bandID, err error) {
	for ; c.valid; c.valid = c.it.Next() {
		segment, generation, ok := decodeLiveKey(c.it.Key())
		switch {
		case !ok:
			return 0, corrupt("live bits", c.it.Key())
		case bandOf(segment) != id:
			return bandOf(segment), nil
		case s.generation == nil || generation == s.generation(segment):
			if err := s.bits[segment%bandSegments].decode(c.it.Value()); err != nil {
				return 0, err
			}
		}
	}
	return lastBand + 1, c.it.Err()
}

// readEntries applies the journal of a band to s.bits, and returns the next band that has one.
func (s *savedLive) readEntries(c *rangeCursor, id bandID) (next bandID, err error) {
	for ; c.valid; c.valid = c.it.Next() {
		band, n, ok := decodeJournalKey(c.it.Key())
		if !ok {
			return 0, corrupt("journal key", c.it.Key())
		}
		if band != id {
			return band, nil
		}
		b := s.journal.band(id)
		if n != b.entries {
			return 0, block.Errorf(block.Corrupt, "index: entry %d is missing in the journal of band %d", b.entries, id)
		}
		b.entries++
		b.weight += entryWeight
		if err := decodeEntry(c.it.Value(), func(e journalEdit) {
			b.note(e)
			s.bits.apply(e)
		}); err != nil {
			return 0, err
		}
	}
	return lastBand + 1, c.it.Err()
}
