package index

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
)

// Extents are stored in two key ranges (S14). The main range has everything that the newest view sees.
// The older range has only blocks that a newer extent has hidden from that view. Reads and writes of a
// volume therefore never scan the older range, however many snapshots there are.
//
// The main range may have hidden blocks too: blocks stored before formatOlderRange, and blocks that a range
// marker hides. These blocks move to the older range when their cell is next merged or swept.
//
// A merge can decide which blocks of the main range are live without reading the older range, because
// no data block in the main range has a newer version in the older range. To keep that true, all dead blocks
// of a cell are removed whenever any of its blocks enter the older range.

// rangeCursor is a position in one range.
type rangeCursor struct {
	it    Iterator
	older bool
	valid bool // it is at a key
	key   []byte
}

// inRange converts a key of the main range to the cursor's range. The result is valid until the next call.
func (c *rangeCursor) inRange(key []byte) []byte {
	if !c.older {
		return key
	}
	c.key = append(c.key[:0], key...)
	c.key[headLen-1] += kindOlder - kindExtent
	return c.key
}

// advance moves forward to the first key at or after key, which is given as a key of the main range.
func (c *rangeCursor) advance(key []byte) {
	key = c.inRange(key)
	const near = 4 // up to this many steps cost less than a seek
	for steps := 0; c.valid && steps < near && shortlyBefore(c.it.Key(), key); steps++ {
		c.valid = c.it.Next()
	}
	if !c.valid || bytes.Compare(c.it.Key(), key) < 0 {
		c.valid = c.it.Seek(key)
	}
}

// shortlyBefore reports whether the extent at begins before the prefix to, by at most two cells of the same chunk.
func shortlyBefore(at, to []byte) bool {
	if len(at) != extentLen || !bytes.Equal(at[:chunkLen], to[:chunkLen]) {
		return false
	}
	blocks := int(binary.BigEndian.Uint16(to[chunkLen:])) - int(binary.BigEndian.Uint16(at[chunkLen:]))
	return blocks > 0 && blocks <= 2*cellBlocks
}

// rangesIterator is an Iterator over both ranges, as if all extents were in the main one.
type rangesIterator struct {
	main, older rangeCursor
	key         []byte
}

// openRanges is like Snapshot.Iterate, for bounds in the main range.
func openRanges(s Snapshot, from, to []byte) (r *rangesIterator, err error) {
	r = &rangesIterator{older: rangeCursor{older: true}}
	if r.main.it, err = s.Iterate(from, to); err != nil {
		return nil, err
	}
	from = slices.Clone(r.older.inRange(from))
	if r.older.it, err = s.Iterate(from, slices.Clone(r.older.inRange(to))); err != nil {
		return nil, cmp.Or(err, r.main.it.Close())
	}
	return r, nil
}

// iterate is like Snapshot.Iterate. If older is set, the bounds must be in the main range, and the iterator
// covers the older range too.
func iterate(s Snapshot, from, to []byte, older bool) (Iterator, error) {
	if older {
		return openRanges(s, from, to)
	}
	return s.Iterate(from, to)
}

// first returns the cursor whose key comes first, or nil at the end and after an error.
func (r *rangesIterator) first() *rangeCursor {
	switch {
	case r.main.valid && r.older.valid:
		if bytes.Compare(r.older.it.Key()[headLen:], r.main.it.Key()[headLen:]) < 0 {
			return &r.older
		}
		return &r.main
	case r.main.valid && r.older.it.Err() == nil:
		return &r.main
	case r.older.valid && r.main.it.Err() == nil:
		return &r.older
	}
	return nil
}

// Seek implements Iterator.
func (r *rangesIterator) Seek(key []byte) bool {
	r.main.valid, r.older.valid = r.main.it.Seek(key), r.older.it.Seek(r.older.inRange(key))
	return r.first() != nil
}

// Next implements Iterator.
func (r *rangesIterator) Next() bool {
	c := r.first()
	c.valid = c.it.Next()
	return r.first() != nil
}

// Key implements Iterator.
func (r *rangesIterator) Key() []byte {
	r.key = append(r.key[:0], r.first().it.Key()...)
	r.key[headLen-1] = kindExtent
	return r.key
}

// Value implements Iterator.
func (r *rangesIterator) Value() []byte { return r.first().it.Value() }

// Err implements Iterator.
func (r *rangesIterator) Err() error { return cmp.Or(r.main.it.Err(), r.older.it.Err()) }

// Close implements Iterator.
func (r *rangesIterator) Close() error { return cmp.Or(r.main.it.Close(), r.older.it.Close()) }

// separate determines which live blocks of a resolved cell belong in the older range. It reports
// whether some of these blocks are not in the older range yet.
func (c *cellResolver) separate() (enter bool) {
	var covered uint16
	for i := range c.cands {
		k := &c.cands[i]
		switch {
		case k.layer == layerMarker:
			continue
		case k.older:
			k.inOlderRange = k.live
		default:
			k.inOlderRange = k.live & covered
			enter = enter || k.inOlderRange != 0
		}
		covered |= k.live
	}
	return enter
}

// locateRuns splits the blocks in the mask live into runs, and calls f for each run. The mask apart selects the
// blocks that belong in the older range, and f is told which range the run belongs in.
func locateRuns(live, apart uint16, f func(from, n uint8, older bool)) {
	runs(live&^apart, func(from, n uint8) { f(from, n, false) })
	runs(apart, func(from, n uint8) { f(from, n, true) })
}

// Snapshotted reports whether the replica has applied a change to any volume after a snapshot of that volume was taken.
// Only changes applied since the replica was opened count. If so, the group should be raised to feature.ColdSnapshots.
func (r *Replica) Snapshotted() bool { return r.snapshotted }
