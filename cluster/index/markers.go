package index

import (
	"slices"
	"sort"

	"firn.io/firn/internal/block"
)

// markerSpan is a range of chunks covered by one range marker. It excludes chunks that a newer marker
// of the same generation covers. It is unrelated to the 1 TiB spans of a volume's layout.
type markerSpan struct {
	from, to block.Chunk // to is exclusive
	written  block.Version
}

// rangeMarkers holds the range markers of a volume (S3), with one layer per generation, ascending. The
// spans of a layer are sorted and disjoint. Generations never decrease, so a higher layer is newer. There is
// nearly always one layer. Even for a marker over the whole volume, the cost of adding it is proportional to
// the number of spans that it replaces.
type rangeMarkers struct {
	layers []markerLayer
}

type markerLayer struct {
	gen   block.Generation
	spans []markerSpan
}

func (m *rangeMarkers) clone() *rangeMarkers {
	c := &rangeMarkers{layers: slices.Clone(m.layers)}
	for i := range c.layers {
		c.layers[i].spans = slices.Clone(c.layers[i].spans)
	}
	return c
}

func (m *rangeMarkers) count() int {
	n := 0
	for i := range m.layers {
		n += len(m.layers[i].spans)
	}
	return n
}

// at returns the layer's span over c.
func (l *markerLayer) at(c block.Chunk) (markerSpan, bool) {
	i := sort.Search(len(l.spans), func(i int) bool { return l.spans[i].to > c })
	if i < len(l.spans) && l.spans[i].from <= c {
		return l.spans[i], true
	}
	return markerSpan{}, false
}

// newest returns the newest marker over c that a view of generation g sees.
func (m *rangeMarkers) newest(c block.Chunk, g block.Generation) (block.Generation, block.Version, bool) {
	for i := len(m.layers) - 1; i >= 0; i-- {
		l := &m.layers[i]
		if l.gen > g {
			continue
		}
		if s, ok := l.at(c); ok {
			return l.gen, s.written, true
		}
	}
	return 0, 0, false
}

// hide reports whether a marker hides an extent of c from all views.
func (m *rangeMarkers) hide(c block.Chunk, g block.Generation, written block.Version, keep *viewRetention) bool {
	for i := range m.layers {
		l := &m.layers[i]
		if s, ok := l.at(c); ok && l.gen >= g && s.written > written && !keep.needs(g, l.gen) {
			return true
		}
	}
	return false
}

// add adds a marker, which replaces whatever its layer has in [s.from, s.to). It must be newer than
// all existing markers.
func (m *rangeMarkers) add(g block.Generation, s markerSpan) {
	i := sort.Search(len(m.layers), func(i int) bool { return m.layers[i].gen >= g })
	if i == len(m.layers) || m.layers[i].gen != g {
		m.layers = slices.Insert(m.layers, i, markerLayer{gen: g})
	}
	m.layers[i].replace(s.from, s.to, []markerSpan{s}, func(markerSpan) bool { return true })
}

// remove removes the marker of generation g and version s.written from the chunks [s.from, s.to). Newer
// markers that have replaced parts of it stay.
func (m *rangeMarkers) remove(g block.Generation, s markerSpan) {
	for i := range m.layers {
		if m.layers[i].gen != g {
			continue
		}
		m.layers[i].replace(s.from, s.to, nil, func(old markerSpan) bool { return old.written == s.written })
		if len(m.layers[i].spans) == 0 {
			m.layers = slices.Delete(m.layers, i, i+1)
		}
		return
	}
}

// replace cuts the chunks [from, to) out of every span for which the callback returns true. It then adds the
// given spans.
func (l *markerLayer) replace(from, to block.Chunk, with []markerSpan, cut func(markerSpan) bool) {
	lo := sort.Search(len(l.spans), func(i int) bool { return l.spans[i].to > from })
	hi := sort.Search(len(l.spans), func(i int) bool { return l.spans[i].from >= to })
	hi = max(lo, hi)
	var keep []markerSpan
	for _, s := range l.spans[lo:hi] {
		if !cut(s) {
			keep = append(keep, s)
			continue
		}
		if s.from < from {
			keep = append(keep, markerSpan{s.from, from, s.written})
		}
		if s.to > to {
			keep = append(keep, markerSpan{to, s.to, s.written})
		}
	}
	keep = append(keep, with...)
	slices.SortFunc(keep, func(a, b markerSpan) int { return int(int64(a.from) - int64(b.from)) })
	l.spans = slices.Replace(l.spans, lo, hi, keep...)
}

// diffMarkers compares two sets of markers. It calls the function gone for each span that is only in
// old, and the function come for each span that is new or has a new version.
func diffMarkers(old, new *rangeMarkers, gone, come func(block.Generation, markerSpan)) {
	if old == new {
		return
	}
	each := func(a, b *rangeMarkers, f func(block.Generation, markerSpan), values bool) {
		for i := range a.layers {
			l := &a.layers[i]
			other := markerLayer{}
			for j := range b.layers {
				if b.layers[j].gen == l.gen {
					other = b.layers[j]
				}
			}
			for _, s := range l.spans {
				o, ok := other.at(s.from)
				if !ok || o.from != s.from || o.to != s.to || values && o.written != s.written {
					f(l.gen, s)
				}
			}
		}
	}
	each(old, new, gone, false)
	each(new, old, come, true)
}
