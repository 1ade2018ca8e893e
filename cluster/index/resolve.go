package index

import (
	"cmp"
	"math/bits"
	"slices"

	"firn.io/firn/internal/block"
)

// candidateSource is the source of a candidate. If two candidates have the same generation and version,
// the one with the lower layer counts as newer.
type candidateSource uint8

const (
	layerDelta candidateSource = iota
	layerFrozen
	layerStore
	layerMarker
)

// cellCandidate is an extent, or a range marker, over blocks of one cell.
type cellCandidate struct {
	gen          block.Generation
	written      block.Version
	layer        candidateSource
	from         uint8  // first block, relative to the cell
	count        uint8  // blocks
	src          int    // index within its layer
	cover        uint16 // its blocks, relative to the cell; for an extent in memory, only the live ones
	live         uint16 // blocks that some view sees, relative to the cell
	plain        uint16 // like the field live, but computed as if there were no range markers
	tied         bool   // a newer layer has the same (generation, written) for some of its blocks
	local        bool   // its blocks have live bits, and are not in the older range
	older        bool   // it is in the older range: the keys of kindOlder, which only snapshots read
	inOlderRange uint16 // live blocks that belong in the older range; see separate
}

// cellResolver determines which blocks are live in one 64 KiB cell of a chunk.
type cellResolver struct {
	cands   []cellCandidate
	markers int
}

func (c *cellResolver) reset() { c.cands, c.markers = c.cands[:0], 0 }

// fewCandidates is the number of candidates up to which cellResolver.add keeps them sorted, newest
// first. If there are more, resolve sorts them.
const fewCandidates = 64

func (c *cellResolver) add(k cellCandidate) {
	if k.cover == 0 {
		k.cover = (1<<k.count - 1) << k.from
	}
	if k.layer == layerMarker {
		c.markers++
	}
	i := len(c.cands)
	c.cands = append(c.cands, k)
	for ; i > 0 && i < fewCandidates && newer(&k, &c.cands[i-1]); i-- {
		c.cands[i] = c.cands[i-1]
	}
	c.cands[i] = k
}

// addExtent adds an extent of a delta without its dead blocks. Those blocks are covered by a newer
// extent of the same delta, or by the same bytes after another move.
func (c *cellResolver) addExtent(e *deltaExtent, l candidateSource, base uint16, src int) {
	from := uint8(e.block - base)
	c.add(cellCandidate{gen: e.gen, written: e.written, layer: l, from: from, count: e.count, cover: e.live << from,
		src: src, local: e.local()})
}

func (c *cellResolver) addMarkers(m *rangeMarkers, chunk block.Chunk) {
	for i := range m.layers {
		if s, ok := m.layers[i].at(chunk); ok {
			c.add(cellCandidate{gen: m.layers[i].gen, written: s.written, layer: layerMarker, count: cellBlocks})
		}
	}
}

func newer(a, b *cellCandidate) bool {
	switch {
	case a.gen != b.gen:
		return a.gen > b.gen
	case a.written != b.written:
		return a.written > b.written
	}
	return a.layer < b.layer
}

// resolve computes the live and plain fields of all candidates. A block of a candidate is live if no newer
// candidate covers it. It is also live if some retained view sees this candidate but does not see the next
// newer candidate that covers the block.
func (c *cellResolver) resolve(keep *viewRetention) {
	if len(c.cands) > fewCandidates {
		slices.SortFunc(c.cands, func(a, b cellCandidate) int {
			return cmp.Or(cmp.Compare(b.gen, a.gen), cmp.Compare(b.written, a.written), cmp.Compare(a.layer, b.layer))
		})
	}
	c.pass(keep, true)
	if c.markers > 0 {
		c.pass(keep, false)
		return
	}
	for i := range c.cands {
		c.cands[i].plain = c.cands[i].live
	}
}

func (c *cellResolver) pass(keep *viewRetention, withMarkers bool) {
	var above [cellBlocks]block.Generation // generation of the closest newer candidate, for each block
	var covered uint16
	for i := range c.cands {
		k := &c.cands[i]
		if k.layer == layerMarker && !withMarkers {
			continue
		}
		live := k.cover &^ covered
		if len(keep.list) > 0 || keep.from < block.GenerationLatest {
			for m := k.cover & covered; m != 0; m &= m - 1 {
				b := bits.TrailingZeros16(m)
				if keep.needs(k.gen, above[b]) {
					live |= 1 << b
				}
			}
		}
		if withMarkers {
			k.live = live
			k.tied = i > 0 && c.ties(i)
		} else {
			k.plain = live
		}
		for m := k.cover; m != 0; m &= m - 1 {
			above[bits.TrailingZeros16(m)] = k.gen
		}
		covered |= k.cover
	}
}

// rangeMask lists blocks that a range marker hides from the views of the marker's generation and newer
// ones, while older views still see them. blocks is relative to the cell.
type rangeMask struct {
	gen     block.Generation
	written block.Version
	blocks  uint16
}

// rangeMasks appends the veils of a resolved cell to the given slice.
func (c *cellResolver) rangeMasks(to []rangeMask) []rangeMask {
	var older uint16
	for i := len(c.cands) - 1; i >= 0; i-- {
		k := &c.cands[i]
		if k.layer != layerMarker {
			older |= k.live
		} else if k.live&older != 0 {
			to = append(to, rangeMask{k.gen, k.written, k.live & older})
		}
	}
	return to
}

// ties reports whether an extent in a newer layer has the same generation and version as candidate i and
// covers one of its blocks. Both extents then hold the same data for that block.
func (c *cellResolver) ties(i int) bool {
	k := &c.cands[i]
	for j := i - 1; j >= 0 && c.cands[j].gen == k.gen && c.cands[j].written == k.written; j-- {
		if c.cands[j].cover&k.cover != 0 && c.cands[j].layer != layerMarker {
			return true
		}
	}
	return false
}

// runs calls f for each run of set bits.
func runs(mask uint16, f func(from, count uint8)) {
	for mask != 0 {
		from := bits.TrailingZeros16(mask)
		n := bits.TrailingZeros16(^(mask >> from))
		f(uint8(from), uint8(n))
		mask &^= (1<<n - 1) << from
	}
}
