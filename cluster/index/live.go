package index

import (
	"encoding/binary"
	"math/bits"
	"slices"
	"sync"

	"firn.io/firn/cluster/seglog"
)

// liveBitmap holds the live bits of a segment: which of its blocks the index points at.
type liveBitmap []uint64

// set sets the bits of mask in b. The parameter at is the position in b that corresponds to bit 0 of mask. It
// returns how many of these bits were clear before.
func (b *liveBitmap) set(at uint16, mask uint16) int {
	last := (int(at) + bits.Len16(mask) - 1) / 64
	if last >= len(*b) {
		*b = append(*b, make([]uint64, last+1-len(*b))...)
	}
	w, s := int(at)/64, uint(at)%64
	low, high := uint64(mask)<<s, uint64(mask)>>(64-s)
	n := bits.OnesCount64(low &^ (*b)[w])
	(*b)[w] |= low
	if high != 0 {
		n += bits.OnesCount64(high &^ (*b)[w+1])
		(*b)[w+1] |= high
	}
	return n
}

// clear clears the bits of mask, aligned as for the set method, and returns how many of them were set.
func (b liveBitmap) clear(at uint16, mask uint16) int {
	had := b.get(at, mask)
	w, s := int(at)/64, uint(at)%64
	if w < len(b) {
		b[w] &^= uint64(mask) << s
	}
	if high := uint64(mask) >> (64 - s); high != 0 && w+1 < len(b) {
		b[w+1] &^= high
	}
	return bits.OnesCount16(had)
}

// get returns those bits of mask that are set in b. mask is aligned as for the set method.
func (b liveBitmap) get(at uint16, mask uint16) uint16 {
	w, s := int(at)/64, uint(at)%64
	var v uint64
	if w < len(b) {
		v = b[w] >> s
	}
	if s > 0 && w+1 < len(b) {
		v |= b[w+1] << (64 - s)
	}
	return uint16(v) & mask
}

func (b liveBitmap) count() int {
	n := 0
	for _, w := range b {
		n += bits.OnesCount64(w)
	}
	return n
}

// A bitmap is saved as words or, if that is shorter, as an ascending list of the positions of its set bits,
// two bytes each.
const (
	liveWords = 1
	liveList  = 2
	// maxLiveWords is enough for the largest segment.
	maxLiveWords = seglog.MaxSegmentBytes / 4096 / 64
)

func appendBitmap(dst []byte, b liveBitmap) []byte {
	for len(b) > 0 && b[len(b)-1] == 0 {
		b = b[:len(b)-1]
	}
	if n := b.count(); n*2 < len(b)*8 {
		dst = append(dst, liveList)
		for i, w := range b {
			for ; w != 0; w &= w - 1 {
				dst = binary.LittleEndian.AppendUint16(dst, uint16(i*64+bits.TrailingZeros64(w)))
			}
		}
		return dst
	}
	dst = append(dst, liveWords)
	for _, w := range b {
		dst = binary.LittleEndian.AppendUint64(dst, w)
	}
	return dst
}

// decode replaces b with a saved bitmap, and reuses its memory.
func (b *liveBitmap) decode(p []byte) error {
	switch {
	case len(p) > 1 && p[0] == liveWords && len(p)%8 == 1 && len(p)/8 <= maxLiveWords:
		words := b.reset(len(p) / 8)
		for i := range words {
			words[i] = binary.LittleEndian.Uint64(p[1+8*i:])
		}
		return nil
	case len(p) == 1 && p[0] == liveList:
		b.reset(0)
		return nil
	case len(p) > 1 && p[0] == liveList && len(p)%2 == 1:
		words := b.reset(int(binary.LittleEndian.Uint16(p[len(p)-2:]))/64 + 1)
		// A start spends most of its time here. The word stays in a register, so no step waits for memory.
		var least, at uint
		var word uint64
		for q := 2; q < len(p); q += 2 {
			i := uint(p[q-1]) | uint(p[q])<<8
			if i < least || i/64 >= uint(len(words)) {
				return corrupt("live bits", p)
			}
			if i/64 != at {
				word = 0
			}
			least, at, word = i+1, i/64, word|1<<(i%64)
			words[at] = word
		}
		return nil
	}
	return corrupt("live bits", p)
}

// reset makes b the given number of empty words, and returns it.
func (b *liveBitmap) reset(words int) liveBitmap {
	*b = append((*b)[:0], make([]uint64, words)...)
	return *b
}

// liveBits holds the live bits of a disk: the union over its replicas, whose blocks are disjoint
// (S9). A block that a merge found dead is no longer live. But the block is held, and cannot be reused, until
// the merge is durable, because the last durable checkpoint still points at it.
type liveBits struct {
	// mu lets jobs read segments and their bits. Only the Loop changes them, so it reads without mu.
	mu       sync.Mutex
	segments map[seglog.SegmentID]*segmentLive
	total    int64
	held     int64        // held blocks, summed over all segments
	last     *segmentLive // the most recently used one
	lastID   seglog.SegmentID
}

type segmentLive struct {
	bits liveBitmap
	live int
	held int
}

func (l *liveBits) of(s seglog.SegmentID) *segmentLive {
	if l.last != nil && l.lastID == s {
		return l.last
	}
	e := l.segments[s]
	if e == nil {
		l.mu.Lock()
		if l.segments == nil {
			l.segments = make(map[seglog.SegmentID]*segmentLive)
		}
		e = &segmentLive{}
		l.segments[s] = e
		l.mu.Unlock()
	}
	l.last, l.lastID = e, s
	return e
}

func (l *liveBits) set(s seglog.SegmentID, at, mask uint16) {
	e := l.of(s)
	l.mu.Lock()
	n := e.bits.set(at, mask)
	l.mu.Unlock()
	e.live += n
	l.total += int64(n)
}

func (l *liveBits) clear(s seglog.SegmentID, at, mask uint16) int {
	e := l.of(s)
	l.mu.Lock()
	n := e.bits.clear(at, mask)
	l.mu.Unlock()
	e.live -= n
	l.total -= int64(n)
	return n
}

func (l *liveBits) get(s seglog.SegmentID, at, mask uint16) uint16 {
	return l.of(s).bits.get(at, mask)
}

// load sets the bits of b. No job may be in flight.
func (l *liveBits) load(s seglog.SegmentID, b liveBitmap) {
	e := l.of(s)
	if cap(e.bits) < len(b) { // rounded up, or the next replica would make it grow again
		e.bits = append(make(liveBitmap, 0, 1<<bits.Len(uint(len(b)-1))), e.bits...)
	}
	e.bits = e.bits[:max(len(e.bits), len(b))]
	n, words := 0, e.bits[:len(b)]
	for i, w := range b {
		n += bits.OnesCount64(w &^ words[i])
		words[i] |= w
	}
	e.live += n
	l.total += int64(n)
}

// narrowEdits bounds how long narrow makes the Loop wait.
const narrowEdits = 64

// narrow removes the blocks that are not live from the edits. A job may call it off the Loop, for stored extents of
// its replica. Their bits are the same here as in the store, and only the end of that job changes them (S15).
func (l *liveBits) narrow(edits []liveEdit) {
	for part := range slices.Chunk(edits, narrowEdits) {
		l.mu.Lock()
		for i, e := range part {
			part[i].mask = 0
			if s := l.segments[e.segment]; s != nil {
				part[i].mask = s.bits.get(e.at, e.mask)
			}
		}
		l.mu.Unlock()
	}
}

// segmentHolds maps each segment to the number of its blocks that must not be reused yet.
type segmentHolds map[seglog.SegmentID]int

func (l *liveBits) hold(h segmentHolds) {
	for s, n := range h {
		l.keep(s, n)
	}
}

func (l *liveBits) release(h segmentHolds) {
	for s, n := range h {
		l.keep(s, -n)
	}
}

// keep adds n to the number of blocks in a segment that must not be reused yet.
func (l *liveBits) keep(s seglog.SegmentID, n int) {
	l.of(s).held += n
	l.held += int64(n)
}
