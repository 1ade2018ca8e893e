package rawfs

import (
	"cmp"
	"slices"
)

// extent is a run of units.
type extent struct{ start, units uint32 }

func (e extent) end() uint32   { return e.start + e.units }
func (e extent) offset() int64 { return int64(e.start) * unitBytes }
func (e extent) bytes() int64  { return int64(e.units) * unitBytes }

func byStart(a, b extent) int { return cmp.Compare(a.start, b.start) }

func bytesOf(extents []extent) (n int64) {
	for _, e := range extents {
		n += e.bytes()
	}
	return n
}

// layout is the length of a file, and where it lies. It never changes; the file gets a new one.
type layout struct {
	size    int64
	extents []extent
}

func (l *layout) capacity() int64 { return bytesOf(l.extents) }

// locate returns where the byte at off lies on the device, and how many bytes of the extent are left there.
func (l *layout) locate(off int64) (at, left int64) {
	for _, e := range l.extents {
		if off < e.bytes() {
			return e.offset() + off, e.bytes() - off
		}
		off -= e.bytes()
	}
	return 0, 0
}

// each calls do for the pieces of [off, end) on the device, in order. The range must be allocated.
func (l *layout) each(off, end int64, do func(at, n int64) error) error {
	for off < end {
		at, left := l.locate(off)
		if left == 0 {
			panic("rawfs: I/O beyond the extents of a file")
		}
		if err := do(at, min(left, end-off)); err != nil {
			return err
		}
		off += left
	}
	return nil
}

// cut splits the extents into those that a file of that size needs, and the rest.
func (l *layout) cut(size int64) (kept, rest []extent) {
	need := uint32((size + unitBytes - 1) / unitBytes)
	for _, e := range l.extents {
		n := min(need, e.units)
		if need -= n; n > 0 {
			kept = append(kept, extent{e.start, n})
		}
		if n < e.units {
			rest = append(rest, extent{e.start + n, e.units - n})
		}
	}
	return kept, rest
}

// freeList has the free extents in order. No two of them touch.
type freeList []extent

// freeBetween returns the gaps between used extents. ok is false if they overlap, or leave [first, end).
func freeBetween(used []extent, first, end uint32) (free freeList, ok bool) {
	slices.SortFunc(used, byStart)
	for _, e := range used {
		if e.start < first || e.start >= end || e.units == 0 || e.units > end-e.start {
			return nil, false
		}
		free.add(extent{first, e.start - first})
		first = e.end()
	}
	free.add(extent{first, end - first})
	return free, true
}

func (l *freeList) add(e extent) {
	if e.units == 0 {
		return
	}
	from, _ := slices.BinarySearchFunc(*l, e, byStart)
	to := from
	if to < len(*l) && (*l)[to].start == e.end() {
		e.units += (*l)[to].units
		to++
	}
	if from > 0 && (*l)[from-1].end() == e.start {
		from--
		e = extent{(*l)[from].start, (*l)[from].units + e.units}
	}
	*l = slices.Replace(*l, from, to, e)
}

// take removes up to n units from a list that is not empty. Files that grow unit by unit are kept at the start of
// the device, and larger pieces at its end, so that the index leaves no small gaps between segments.
func (l *freeList) take(n uint32) (e extent) {
	free, i := *l, 0
	if n == 1 {
		e = extent{free[0].start, 1}
		free[0].start++
	} else {
		for k := range free { // the last one that fits, or else the largest
			if free[k].units >= min(n, free[i].units) {
				i = k
			}
		}
		n = min(n, free[i].units)
		e = extent{free[i].end() - n, n}
	}
	if free[i].units -= e.units; free[i].units == 0 {
		*l = slices.Delete(free, i, i+1)
	}
	return e
}
