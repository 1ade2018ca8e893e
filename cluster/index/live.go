package index

import (
	"encoding/binary"
	"math/bits"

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

func decodeBitmap(p []byte) (liveBitmap, error) {
	switch {
	case len(p) > 1 && p[0] == liveWords && len(p)%8 == 1 && len(p)/8 <= maxLiveWords:
		b := make(liveBitmap, len(p)/8)
		for i := range b {
			b[i] = binary.LittleEndian.Uint64(p[1+8*i:])
		}
		return b, nil
	case len(p) > 0 && p[0] == liveList && len(p)%2 == 1:
		var b liveBitmap
		last := -1
		for q := p[1:]; len(q) > 0; q = q[2:] {
			i := int(binary.LittleEndian.Uint16(q))
			if i <= last {
				return nil, corrupt("live bits", p)
			}
			last = i
			b.set(uint16(i), 1)
		}
		return b, nil
	}
	return nil, corrupt("live bits", p)
}

// liveBits holds the live bits of a disk: the union over its replicas, whose blocks are disjoint
// (S9). A block that a merge found dead is no longer live. But the block is held, and cannot be reused, until
// the merge is durable, because the last durable checkpoint still points at it.
type liveBits struct {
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
		if l.segments == nil {
			l.segments = make(map[seglog.SegmentID]*segmentLive)
		}
		e = &segmentLive{}
		l.segments[s] = e
	}
	l.last, l.lastID = e, s
	return e
}

func (l *liveBits) set(s seglog.SegmentID, at, mask uint16) {
	e := l.of(s)
	n := e.bits.set(at, mask)
	e.live += n
	l.total += int64(n)
}

func (l *liveBits) clear(s seglog.SegmentID, at, mask uint16) int {
	e := l.of(s)
	n := e.bits.clear(at, mask)
	e.live -= n
	l.total -= int64(n)
	return n
}

func (l *liveBits) get(s seglog.SegmentID, at, mask uint16) uint16 {
	return l.of(s).bits.get(at, mask)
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
