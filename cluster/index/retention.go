package index

import (
	"encoding/binary"
	"slices"
	"sort"

	"firn.io/firn/internal/block"
)

// maxViews is the maximum number of runs of retained generations (genRun) in a volume's record. It is also
// the maximum number of generations that Replica.Views returns. The catalog allows far fewer snapshots.
const maxViews = 4096

// viewRetention describes which older generations still have views. The groups learn of a snapshot from
// the first command of a higher generation, so every generation counts as retained until a CmdDrop drops it.
//
// When a volume grows into a new group, that group misses all earlier CmdDrop commands. So it counts every
// earlier generation as retained, although it has no data of them. There may be thousands, so the list
// stores runs of generations instead of single ones.
type viewRetention struct {
	// from is the start of the newest run: it and all later generations, up to the current one, are retained.
	from block.Generation
	// list holds the retained generations below from: ascending, and with gaps between the runs.
	list []genRun
}

// genRun is an inclusive range of generations.
type genRun struct{ first, last block.Generation }

// needs reports whether some view still sees data of generation a after generation b (>= a) has
// overwritten it. That is so if a generation in [a, b) is retained.
func (r *viewRetention) needs(a, b block.Generation) bool {
	if a >= b {
		return false
	}
	if r.from < b {
		return true
	}
	i := sort.Search(len(r.list), func(i int) bool { return r.list[i].last >= a })
	return i < len(r.list) && r.list[i].first < b
}

// last returns the newest retained generation below b. There must be one.
func (r *viewRetention) last(b block.Generation) block.Generation {
	if r.from < b {
		return b - 1
	}
	i := sort.Search(len(r.list), func(i int) bool { return r.list[i].first >= b })
	return min(r.list[i-1].last, b-1)
}

// drop returns the retention without generation g, where now is the current generation. ok is false
// if the list would be too long.
func (r *viewRetention) drop(g, now block.Generation) (keep viewRetention, ok bool) {
	keep = viewRetention{from: now}
	for _, run := range append(slices.Clone(r.list), genRun{r.from, now - 1}) {
		if g < run.first || g > run.last {
			keep.add(run)
			continue
		}
		if run.first < g {
			keep.add(genRun{run.first, g - 1})
		}
		if g < run.last {
			keep.add(genRun{g + 1, run.last})
		}
	}
	return keep, len(keep.list) <= maxViews
}

// add appends a run, which must begin after all others. An empty run is ignored.
func (r *viewRetention) add(run genRun) {
	switch n := len(r.list); {
	case run.first > run.last:
	case n > 0 && r.list[n-1].last+1 == run.first:
		r.list[n-1].last = run.last
	default:
		r.list = append(r.list, run)
	}
}

// listed returns how many generations the list has.
func (r *viewRetention) listed() (n uint32) {
	for _, run := range r.list {
		n += uint32(run.last-run.first) + 1
	}
	return n
}

// newest returns the newest retained generations below the generation now, in ascending order. The argument
// most is the maximum number to return.
func (r *viewRetention) newest(now block.Generation, most int) (out []block.Generation) {
	for _, run := range slices.Backward(append(slices.Clone(r.list), genRun{r.from, now - 1})) {
		for g := run.last + 1; g > run.first && len(out) < most; g-- {
			out = append(out, g-1)
		}
	}
	slices.Reverse(out)
	return out
}

// appendList encodes the list. A run is stored as its last generation followed by its first, or as a
// single number if the two are equal.
func (r *viewRetention) appendList(dst []byte) []byte {
	n := len(r.list)
	for _, run := range r.list {
		if run.first < run.last {
			n++
		}
	}
	dst = append(dst, byte(n), byte(n>>8))
	for _, run := range r.list {
		if run.first < run.last {
			dst = appendUint32(dst, uint32(run.last))
		}
		dst = appendUint32(dst, uint32(run.first))
	}
	return dst
}

func decodeRetained(p []byte) (list []genRun, rest []byte, ok bool) {
	n := int(p[0]) | int(p[1])<<8
	if p = p[2:]; len(p) < 4*n {
		return nil, p, false
	}
	r := viewRetention{}
	for ; n > 0; n-- {
		last := block.Generation(takeUint32(&p))
		run := genRun{last, last}
		if n > 1 && block.Generation(binary.LittleEndian.Uint32(p)) < last {
			run.first = block.Generation(takeUint32(&p))
			n--
		}
		if k := len(r.list); k > 0 && run.first <= r.list[k-1].last {
			return nil, p, false
		}
		r.add(run) // joins adjacent entries: older builds listed each generation separately
	}
	return r.list, p, true
}
