package index

import (
	"encoding/binary"
	"math/bits"

	"firn.io/firn/cluster/seglog"
)

// On a large disk, nearly every random overwrite clears a live bit in another record, and rewriting that record
// costs a hundred times as much as the extent does. So a job may append its changes to a journal instead. Each
// replica has one for each band of segments. To fold a band is to apply its journal to its records, and to delete
// the journal (S15).

const (
	// DefaultJournalSegments is the default of Options.JournalSegments. On a smaller disk, a checkpoint has
	// many changes for each record anyway.
	DefaultJournalSegments = 1024

	bandSegments = 256
	// foldWeight is how many changed blocks pay for rewriting one record. It bounds a band's journal.
	foldWeight = 128
	// entryWeight is what the key of an entry costs, in changed blocks.
	entryWeight = 16
)

// bandID names bandSegments segments with consecutive ids.
type bandID uint32

const lastBand = bandID(1<<32/bandSegments - 1)

func bandOf(s seglog.SegmentID) bandID { return bandID(s / bandSegments) }

func (b bandID) segment(i int) seglog.SegmentID {
	return seglog.SegmentID(b)*bandSegments + seglog.SegmentID(i)
}

// AllowJournal says whether later jobs may append to journals, which builds before formatJournal refuse. A DB
// begins without that permission. It is ignored with Options.NoJournal or Options.SegmentGeneration.
func (db *DB) AllowJournal(allowed bool) {
	db.journalAllowed = allowed && !db.opts.NoJournal && db.opts.SegmentGeneration == nil
}

// liveJournal summarizes the journals of a replica in the store. It belongs to the replica's job in flight.
type liveJournal struct {
	bands map[bandID]*bandJournal
	// credit is the weight that was appended, and has not paid for a fold yet.
	credit int
}

type bandJournal struct {
	entries uint32 // in the store, numbered from 0
	weight  int
	touched [bandSegments / 64]uint64 // the segments that the entries change
}

func (j *liveJournal) band(id bandID) *bandJournal {
	if j.bands == nil {
		j.bands = make(map[bandID]*bandJournal)
	}
	if j.bands[id] == nil {
		j.bands[id] = &bandJournal{}
	}
	return j.bands[id]
}

func (b *bandJournal) note(e journalEdit) {
	b.touched[e.segment/64] |= 1 << (e.segment % 64)
	b.weight += bits.OnesCount16(e.mask)
}

// cost returns the weight that pays for folding the band.
func (b *bandJournal) cost() int { return liveBitmap(b.touched[:]).count() * foldWeight }

// spend takes the cost of the band whose fold gains most from the credit, if that is enough. Under an even load all
// bands would otherwise become due in the same checkpoint.
func (j *liveJournal) spend() (id bandID, ok bool) {
	var weight, cost int
	for other, b := range j.bands {
		c := b.cost()
		if more := b.weight*cost - weight*c; !ok || more > 0 || more == 0 && other < id {
			id, weight, cost, ok = other, b.weight, c, true
		}
	}
	if !ok {
		j.credit = 0
	}
	if !ok || cost > j.credit {
		return 0, false
	}
	j.credit -= cost
	return id, true
}

// journalEdit sets or clears live bits. An entry of a journal is a sequence of edits.
type journalEdit struct {
	segment  uint8 // within the band
	set      bool
	at, mask uint16 // as in liveEdit; mask is not 0
}

// Flags of an encoded edit.
const (
	editSets = 1 << 0
	editMask = 1 << 1 // without it, the edit is of one block
)

func appendEdit(dst []byte, e journalEdit) []byte {
	skip := bits.TrailingZeros16(e.mask)
	e.at, e.mask = e.at+uint16(skip), e.mask>>skip
	var flags byte
	if e.set {
		flags |= editSets
	}
	if e.mask != 1 {
		flags |= editMask
	}
	dst = binary.LittleEndian.AppendUint16(append(dst, flags, e.segment), e.at)
	if e.mask != 1 {
		dst = binary.LittleEndian.AppendUint16(dst, e.mask)
	}
	return dst
}

// decodeEntry calls f for each edit of an entry, in order.
func decodeEntry(entry []byte, f func(journalEdit)) error {
	for p := entry; len(p) >= 4 && p[0]&^(editSets|editMask) == 0; {
		flags := p[0]
		e := journalEdit{segment: p[1], set: flags&editSets != 0, at: binary.LittleEndian.Uint16(p[2:]), mask: 1}
		if p = p[4:]; flags&editMask != 0 {
			if len(p) < 2 {
				break
			}
			e.mask, p = binary.LittleEndian.Uint16(p), p[2:]
			if e.mask&1 == 0 || e.mask == 1 || int(e.at)+bits.Len16(e.mask) > 1<<16 {
				break
			}
		}
		if f(e); len(p) == 0 {
			return nil
		}
	}
	return corrupt("journal of live bits", entry)
}

// bandBits holds a replica's live bits of one band.
type bandBits [bandSegments]liveBitmap

func (b *bandBits) apply(e journalEdit) {
	if e.set {
		b[e.segment].set(e.at, e.mask)
	} else {
		b[e.segment].clear(e.at, e.mask)
	}
}
