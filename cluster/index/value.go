package index

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Format versions of the whole store. A build refuses to open a version that it does not know.
const (
	formatFirst = 1
	// formatCold allows cold objects. A store is raised to it when the first of its groups reaches
	// feature.ColdData. Until then, older builds can open the store.
	formatCold = 2
	// formatOlder allows the long form of usage. It is recorded under a separate key (see setFormat).
	formatOlder = 3
	// formatOlderRange allows kindOlder. A store is raised to it when the first of its groups reaches
	// feature.ColdSnapshots. It is also recorded under a separate key.
	formatOlderRange = 4
	// formatJournal allows kindJournal, and does not imply the versions before it. Its key is written with each
	// entry of a journal, and removed by Options.NoJournal.
	formatJournal = 5
)

// formatOf returns the format version that a group needs at the given feature level.
func formatOf(level uint32) uint32 {
	switch {
	case level >= feature.ColdSnapshots.GroupLevel():
		return formatOlderRange
	case level >= feature.ColdData.GroupLevel():
		return formatCold
	}
	return formatFirst
}

// setFormat records a format version. Each version from formatOlder on has its own key, so that a job
// of another replica cannot overwrite it with a lower one.
func setFormat(b Batch, format uint32) { b.Set(formatKey(format), appendUint32(nil, format)) }

func formatKey(format uint32) []byte {
	key := appendHead(nil, 0, kindFormat)
	if format >= formatOlder {
		key = appendUint32(key, format)
	}
	return key
}

// cellBlocks is the number of blocks in a cell. An extent never crosses a cell boundary, so a look-up for a
// block begins at most 15 blocks before that block.
const cellBlocks = block.MaxExtentBlocks

func corrupt(what string, p []byte) error {
	return block.Errorf(block.Corrupt, "index: %s of %d bytes does not decode (%.32x)", what, len(p), p)
}

// storedExtent is a decoded extent value.
type storedExtent struct {
	count    uint8 // blocks, 1..16
	location Location
	crcs     []uint32 // one per block; nil for zeros
}

// The first byte of an extent: bits 0-3 hold the number of blocks minus one, bits 4-5 the kind. Bit
// 6 means that the bytes are a frame. Bit 7 is 0.
const (
	extentKindShift = 4
	extentFramed    = 1 << 6
	extentReserved  = 1 << 7
)

func appendExtent(dst []byte, e *storedExtent) []byte {
	head := e.count - 1 | byte(e.location.Kind)<<extentKindShift
	if e.location.Framed {
		head |= extentFramed
	}
	dst = append(dst, head)
	switch e.location.Kind {
	case KindZero:
		return dst
	case KindLocal:
		dst = binary.AppendUvarint(dst, uint64(e.location.At.Segment))
		dst = binary.LittleEndian.AppendUint16(dst, e.location.At.Block)
	case KindCold:
		dst = binary.AppendUvarint(dst, uint64(e.location.Object))
		dst = binary.LittleEndian.AppendUint32(dst, e.location.Offset)
	}
	if e.location.Framed {
		dst = append(dst, e.location.Skip, e.location.Codec)
		dst = binary.LittleEndian.AppendUint32(dst, uint32(e.location.Key))
		dst = binary.LittleEndian.AppendUint32(dst, e.location.Stored)
	}
	for _, c := range e.crcs {
		dst = binary.LittleEndian.AppendUint32(dst, c)
	}
	return dst
}

// decodeExtent decodes the value of an extent that begins at block first. It appends the CRCs to
// crcs, and e.crcs aliases the result.
func decodeExtent(e *storedExtent, first uint16, p []byte, crcs []uint32) ([]uint32, error) {
	whole := p
	if len(p) == 0 || p[0]&extentReserved != 0 {
		return crcs, corrupt("extent", whole)
	}
	head := p[0]
	p = p[1:]
	*e = storedExtent{count: head&15 + 1}
	e.location.Kind = Kind(head >> extentKindShift & 3)
	e.location.Framed = head&extentFramed != 0
	if first%cellBlocks+uint16(e.count) > cellBlocks {
		return crcs, corrupt("extent", whole)
	}
	switch e.location.Kind {
	case KindZero:
		if len(p) != 0 || e.location.Framed {
			return crcs, corrupt("zero extent", whole)
		}
		return crcs, nil
	case KindLocal, KindCold:
		n, width := binary.Uvarint(p)
		if width <= 0 || n > 1<<32-1 || width > 1 && p[width-1] == 0 {
			return crcs, corrupt("extent", whole)
		}
		p = p[width:]
		if e.location.Kind == KindCold {
			if len(p) < 4 || !e.location.Framed {
				return crcs, corrupt("cold extent", whole)
			}
			e.location.Object, e.location.Offset = uint32(n), binary.LittleEndian.Uint32(p)
			p = p[4:]
		} else {
			if len(p) < 2 {
				return crcs, corrupt("extent", whole)
			}
			e.location.At.Segment, e.location.At.Block = segmentID(n), binary.LittleEndian.Uint16(p)
			p = p[2:]
		}
	default:
		return crcs, corrupt("extent", whole)
	}
	if e.location.Framed {
		if len(p) < 10 || p[0] > cellBlocks-e.count {
			return crcs, corrupt("framed extent", whole)
		}
		e.location.Skip, e.location.Codec = p[0], p[1]
		e.location.Key = block.KeyID(binary.LittleEndian.Uint32(p[2:]))
		e.location.Stored = binary.LittleEndian.Uint32(p[6:])
		p = p[10:]
	} else if int(e.location.At.Block)+int(e.count) > 1<<16 {
		return crcs, corrupt("extent", whole)
	}
	if len(p) != 4*int(e.count) {
		return crcs, corrupt("extent", whole)
	}
	from := len(crcs)
	for ; len(p) > 0; p = p[4:] {
		crcs = append(crcs, binary.LittleEndian.Uint32(p))
	}
	e.crcs = crcs[from:]
	return crcs, nil
}

// part returns the blocks [from, from+n) as a separate extent.
func (e *storedExtent) part(from, n uint8) storedExtent {
	p := storedExtent{count: n, location: e.location.forward(uint16(from))}
	if e.location.Kind != KindZero {
		p.crcs = e.crcs[from : from+n]
	}
	return p
}

// hasLiveBits reports whether the extent's blocks are stored unframed in a segment of this disk.
func (e *storedExtent) hasLiveBits() bool { return e.location.Kind == KindLocal && !e.location.Framed }

// forward returns the place of the block that is n blocks further on.
func (p Location) forward(n uint16) Location {
	switch {
	case p.Framed:
		p.Skip += uint8(n)
	case p.Kind == KindLocal:
		p.At.Block += n
	}
	return p
}

// coldObject is a cold object that a chunk's extents may point at.
type coldObject struct {
	number uint32 // unique among the chunk's objects; numbers wrap after 2^32 entries (see Storage.Taken)
	blocks uint16 // number of blocks that it holds
	bytes  uint64 // its size in the object store
	name   string
	frames []block.ColdFrame // not stored, because each extent stores its own frame
}

// chunkRecord is the record of a chunk (S2).
type chunkRecord struct {
	version block.Version // last change of content
	changed block.Version // last change of anything
	objects []coldObject
}

// plain reports whether the record holds nothing but its version.
func (c *chunkRecord) plain() bool { return c.changed == c.version && len(c.objects) == 0 }

const (
	chunkChanged = 1 << 0
	chunkObjects = 1 << 1
	chunkKnown   = chunkChanged | chunkObjects
)

func appendChunk(dst []byte, c *chunkRecord) []byte {
	var flags byte
	if c.changed != c.version {
		flags |= chunkChanged
	}
	if len(c.objects) > 0 {
		flags |= chunkObjects
	}
	dst = append(dst, flags)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(c.version))
	if flags&chunkChanged != 0 {
		dst = binary.LittleEndian.AppendUint64(dst, uint64(c.changed))
	}
	for _, o := range c.objects {
		dst = binary.LittleEndian.AppendUint32(dst, o.number)
		dst = binary.LittleEndian.AppendUint16(dst, o.blocks)
		dst = binary.LittleEndian.AppendUint64(dst, o.bytes)
		dst = append(append(dst, byte(len(o.name))), o.name...)
	}
	return dst
}

func decodeChunk(p []byte) (c chunkRecord, err error) {
	whole := p
	if len(p) < 9 || p[0]&^chunkKnown != 0 {
		return c, corrupt("chunk record", whole)
	}
	flags := p[0]
	c.version = block.Version(binary.LittleEndian.Uint64(p[1:]))
	c.changed = c.version
	p = p[9:]
	if flags&chunkChanged != 0 {
		if len(p) < 8 {
			return c, corrupt("chunk record", whole)
		}
		c.changed = block.Version(binary.LittleEndian.Uint64(p))
		p = p[8:]
		if c.changed == c.version {
			return c, corrupt("chunk record", whole)
		}
	}
	if (flags&chunkObjects != 0) != (len(p) > 0) {
		return c, corrupt("chunk record", whole)
	}
	for len(p) > 0 {
		const head = 4 + 2 + 8 + 1
		if len(p) < head || len(p) < head+int(p[head-1]) || p[head-1] == 0 {
			return c, corrupt("chunk record", whole)
		}
		n := head + int(p[head-1])
		c.objects = append(c.objects, coldObject{
			number: binary.LittleEndian.Uint32(p),
			blocks: binary.LittleEndian.Uint16(p[4:]),
			bytes:  binary.LittleEndian.Uint64(p[6:]),
			name:   string(p[head:n]),
		})
		p = p[n:]
	}
	return c, nil
}

func appendVersion(dst []byte, v block.Version) []byte {
	return binary.LittleEndian.AppendUint64(dst, uint64(v))
}

func decodeVersion(p []byte) (block.Version, error) {
	if len(p) != 8 {
		return 0, corrupt("range marker", p)
	}
	return block.Version(binary.LittleEndian.Uint64(p)), nil
}

// groupRecord is the record of a group.
type groupRecord struct {
	applied, term uint64
	era           uint16
	feature       uint32
	volumes       uint32 // the highest number given to a volume
	conf          []byte
}

const (
	recordVersion = 1
	groupFixed    = 1 + 8 + 8 + 2 + 4 + 4
)

func appendGroup(dst []byte, g *groupRecord) []byte {
	dst = append(dst, recordVersion)
	dst = binary.LittleEndian.AppendUint64(dst, g.applied)
	dst = binary.LittleEndian.AppendUint64(dst, g.term)
	dst = binary.LittleEndian.AppendUint16(dst, g.era)
	dst = binary.LittleEndian.AppendUint32(dst, g.feature)
	dst = binary.LittleEndian.AppendUint32(dst, g.volumes)
	return append(dst, g.conf...)
}

func decodeGroup(p []byte) (g groupRecord, err error) {
	if len(p) < groupFixed {
		return g, corrupt("group record", p)
	}
	if p[0] != recordVersion {
		return g, block.Errorf(block.Unsupported, "index: group record of version %d", p[0])
	}
	g.applied = binary.LittleEndian.Uint64(p[1:])
	g.term = binary.LittleEndian.Uint64(p[9:])
	g.era = binary.LittleEndian.Uint16(p[17:])
	g.feature = binary.LittleEndian.Uint32(p[19:])
	g.volumes = binary.LittleEndian.Uint32(p[23:])
	g.conf = append([]byte(nil), p[groupFixed:]...)
	if g.applied > block.MaxRaftIndex {
		return g, corrupt("group record", p)
	}
	return g, nil
}
