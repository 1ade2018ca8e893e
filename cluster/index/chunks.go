package index

import (
	"math/bits"
	"slices"

	"firn.io/firn/internal/block"
)

// chunkTable maps the chunks that have a record to their versions, in about ten bytes each. A group holds only
// every W-th chunk of a volume, where W is the number of groups in the span, so the table is sparse. Each page
// covers 1024 chunk numbers, with a bitmap of the chunks that have a record and a packed list of their versions.
type chunkTable struct {
	pages  map[uint32]*chunkPage
	sorted []uint32 // page numbers, ascending
	count  int
	// coldTotal is the number of blocks in the objects of all chunks: the sum of all entries of chunkPage.cold.
	coldTotal int64
}

const pageChunks = 1024

type chunkPage struct {
	present [pageChunks / 64]uint64
	// extras marks records that hold more than a version. It is nil if there are none.
	extras *[pageChunks / 64]uint64
	// cold holds the number of blocks in each chunk's objects. It is nil if there are no objects.
	cold *[pageChunks]uint32
	// done is a bitmap of the chunks that have not changed since Replica.Settle was called for them. bare is a
	// bitmap of the chunks that are known to have no data on this disk. Neither is stored or replicated.
	done, bare [pageChunks / 64]uint64
	versions   []block.Version
	// recalled holds, in the same order as versions, the version at which blocks of each chunk were last
	// recalled from an object, or 0. It is nil if all entries are 0. It is not stored, but derived from
	// chunkRecord.changed when a record is loaded.
	recalled []block.Version
}

func (p *chunkPage) rank(i uint32) int {
	n := bits.OnesCount64(p.present[i/64] & (1<<(i%64) - 1))
	for _, w := range p.present[:i/64] {
		n += bits.OnesCount64(w)
	}
	return n
}

func (p *chunkPage) has(i uint32) bool { return p.present[i/64]&(1<<(i%64)) != 0 }

func (t *chunkTable) get(c block.Chunk) (block.Version, bool) {
	p := t.pages[uint32(c)/pageChunks]
	i := uint32(c) % pageChunks
	if p == nil || !p.has(i) {
		return 0, false
	}
	return p.versions[p.rank(i)], true
}

func (t *chunkTable) set(c block.Chunk, v block.Version) {
	n, i := uint32(c)/pageChunks, uint32(c)%pageChunks
	p := t.pages[n]
	if p == nil {
		if t.pages == nil {
			t.pages = make(map[uint32]*chunkPage)
		}
		p = &chunkPage{}
		t.pages[n] = p
		at, _ := slices.BinarySearch(t.sorted, n)
		t.sorted = slices.Insert(t.sorted, at, n)
	}
	r := p.rank(i)
	p.done[i/64] &^= 1 << (i % 64)
	p.bare[i/64] &^= 1 << (i % 64)
	if p.has(i) {
		p.versions[r] = v
		return
	}
	p.present[i/64] |= 1 << (i % 64)
	p.versions = slices.Insert(p.versions, r, v)
	if p.recalled != nil {
		p.recalled = slices.Insert(p.recalled, r, 0)
	}
	t.count++
}

func (t *chunkTable) remove(c block.Chunk) {
	n, i := uint32(c)/pageChunks, uint32(c)%pageChunks
	p := t.pages[n]
	if p == nil || !p.has(i) {
		return
	}
	r := p.rank(i)
	p.versions = slices.Delete(p.versions, r, r+1)
	if p.recalled != nil {
		p.recalled = slices.Delete(p.recalled, r, r+1)
	}
	p.present[i/64] &^= 1 << (i % 64)
	if p.extras != nil {
		p.extras[i/64] &^= 1 << (i % 64)
	}
	t.setCold(c, 0)
	t.count--
	if len(p.versions) == 0 {
		delete(t.pages, n)
		at, _ := slices.BinarySearch(t.sorted, n)
		t.sorted = slices.Delete(t.sorted, at, at+1)
	}
}

// describe copies into the table what rec, the record of chunk c, says about objects and recalls. It does not
// set the chunk's version. c must be in the table.
func (t *chunkTable) describe(c block.Chunk, rec *chunkRecord) {
	if !rec.plain() {
		t.markExtras(c)
		t.setCold(c, coldBlocks(rec.objects))
		t.setRecalled(c, rec.recalledAt())
	}
}

// markExtras notes that the record of c holds more than its version. c must be in the table.
func (t *chunkTable) markExtras(c block.Chunk) {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	if p.extras == nil {
		p.extras = new([pageChunks / 64]uint64)
	}
	p.extras[i/64] |= 1 << (i % 64)
}

func (t *chunkTable) hasExtras(c block.Chunk) bool {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	return p != nil && p.extras != nil && p.extras[i/64]&(1<<(i%64)) != 0
}

// cold returns how many blocks the objects of c hold.
func (t *chunkTable) cold(c block.Chunk) int {
	if p := t.pages[uint32(c)/pageChunks]; p != nil && p.cold != nil {
		return int(p.cold[uint32(c)%pageChunks])
	}
	return 0
}

// setCold sets how many blocks the objects of c hold. The page of c must exist.
func (t *chunkTable) setCold(c block.Chunk, blocks int) {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	if p.cold == nil {
		if blocks == 0 {
			return
		}
		p.cold = new([pageChunks]uint32)
	}
	t.coldTotal += int64(blocks) - int64(p.cold[i])
	p.cold[i] = uint32(blocks)
	p.done[i/64] &^= 1 << (i % 64)
}

// settle marks c as settled: its objects need no work until it changes. The parameter hot is true if some of
// its data is on this disk.
func (t *chunkTable) settle(c block.Chunk, hot bool) {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	if p == nil || !p.has(i) {
		return
	}
	p.done[i/64] |= 1 << (i % 64)
	if p.bare[i/64] &^= 1 << (i % 64); !hot {
		p.bare[i/64] |= 1 << (i % 64)
	}
}

// moved notes that all data of c in the newest view is in cold objects. c must be in the table. Blocks
// that only snapshots see may still be local; settling the chunk finds them.
func (t *chunkTable) moved(c block.Chunk) {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	p.bare[i/64] |= 1 << (i % 64)
}

// reopen marks c as not settled.
func (t *chunkTable) reopen(c block.Chunk) {
	if p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks; p != nil {
		p.done[i/64] &^= 1 << (i % 64)
	}
}

func (t *chunkTable) settled(c block.Chunk) bool {
	p, i := t.pages[uint32(c)/pageChunks], uint32(c)%pageChunks
	return p != nil && p.done[i/64]&(1<<(i%64)) != 0
}

// unsettle marks the chunks [from, to) as not settled.
func (t *chunkTable) unsettle(from, to block.Chunk) {
	first, last := uint32(from)/pageChunks, uint32(to-1)/pageChunks
	at, _ := slices.BinarySearch(t.sorted, first)
	for ; at < len(t.sorted) && t.sorted[at] <= last; at++ {
		clear(t.pages[t.sorted[at]].done[:]) // the page's other chunks are checked again, too
	}
}

// unsettled returns the first chunk at or after c that is not settled, or that was settled as hot.
func (t *chunkTable) unsettled(c block.Chunk) (block.Chunk, bool) {
	return t.first(c, func(p *chunkPage, word uint32) uint64 {
		return p.present[word] &^ (p.done[word] & p.bare[word])
	})
}

// due counts the chunks that may have data on this disk, and that have neither changed nor been
// recalled after v.
func (t *chunkTable) due(v block.Version) (n int) {
	for _, p := range t.pages {
		rank := 0
		for word, w := range p.present {
			hot := w &^ p.bare[word]
			for ; w != 0; w &= w - 1 {
				if hot&w&-w != 0 && p.versions[rank] <= v && (p.recalled == nil || p.recalled[rank] <= v) {
					n++
				}
				rank++
			}
		}
	}
	return n
}

// next returns the first chunk at or after c that has a record.
func (t *chunkTable) next(c block.Chunk) (block.Chunk, bool) {
	return t.first(c, func(p *chunkPage, word uint32) uint64 { return p.present[word] })
}

// first returns the first chunk at or after c that the callback selects. The callback is given a page and the
// index of a 64-bit word in the page's bitmaps. It returns one bit for each of that word's 64 chunks.
func (t *chunkTable) first(c block.Chunk, marked func(p *chunkPage, word uint32) uint64) (block.Chunk, bool) {
	n, i := uint32(c)/pageChunks, uint32(c)%pageChunks
	at, found := slices.BinarySearch(t.sorted, n)
	word, skip := i/64, uint64(1)<<(i%64)-1
	if !found {
		word, skip = 0, 0
	}
	for ; at < len(t.sorted); at++ {
		p := t.pages[t.sorted[at]]
		for ; word < pageChunks/64; word++ {
			if w := marked(p, word) &^ skip; w != 0 {
				return block.Chunk(t.sorted[at]*pageChunks + word*64 + uint32(bits.TrailingZeros64(w))), true
			}
			skip = 0
		}
		word = 0
	}
	return 0, false
}
