package seglog

import (
	"encoding/binary"

	"firn.io/firn/internal/block"
)

// The format of a batch (docs/internals/format/seglog.md): a header area of whole blocks, made of a fixed
// part and records, then the payloads of the records in the same order. Each payload begins on a
// block.
const (
	formatVersion = 2          // in version 1, moves do not record their origin
	batchMagic    = 0x4c4e5246 // "FRNL"
	fixedBytes    = 128
	crcOffset     = 124
	// maxHeaderBytes bounds the header area. A reader allocates up to this much based on a length
	// field whose CRC it has not checked yet.
	maxHeaderBytes = 512 << 10
)

// batchKind is the purpose of a batch.
type batchKind uint8

const (
	kindWrites batchKind = 1 // sections of replicas
	kindMoves  batchKind = 2 // records moved by collection
	kindTable  batchKind = 3 // opens a segment: all replicas, claimed segments, voided batch numbers
	kindSeal   batchKind = 4 // ends a segment
)

// Streams separate new data from the survivors of collection, so that long-lived blocks end up
// together.
const (
	fresh = iota
	survivors
	numStreams
)

// streamPosition is where a stream's next batch goes. segment is 0 if the stream has no open segment.
type streamPosition struct {
	segment SegmentID
	block   uint32
}

// batchHeader is the fixed part of a batch.
type batchHeader struct {
	kind       batchKind
	stream     uint8
	cluster    block.ClusterID
	disk       block.DiskID
	segment    SegmentID
	block      uint32 // block of the segment that this header starts at
	generation uint64 // number of the batch that opened the segment
	number     uint64 // of this batch; one sequence per disk across all streams, never reused
	// durable is the highest batch number known to be synced when this header was built.
	durable       uint64
	headerBytes   uint32 // fixed part and records
	payloadBlocks uint32
	records       uint32
	// tails are the positions of the streams before this batch. If a stream's chain of batches breaks
	// before that stream's tail, the break is rot and not a torn write.
	tails [numStreams]streamPosition
}

func blocksOf(n int) uint32 { return uint32((n + block.Size - 1) / block.Size) }

func (h *batchHeader) headerBlocks() uint32 { return blocksOf(int(h.headerBytes)) }

// next returns the block after the batch.
func (h *batchHeader) next() uint32 { return h.block + h.headerBlocks() + h.payloadBlocks }

var le = binary.LittleEndian

// put writes the fixed part into p, with a CRC of 0.
func (h *batchHeader) put(p []byte) {
	le.PutUint32(p[0:], batchMagic)
	le.PutUint16(p[4:], formatVersion)
	p[6], p[7] = byte(h.kind), h.stream
	copy(p[8:24], h.cluster[:])
	copy(p[24:40], h.disk[:])
	le.PutUint32(p[40:], uint32(h.segment))
	le.PutUint32(p[44:], h.block)
	le.PutUint64(p[48:], h.generation)
	le.PutUint64(p[56:], h.number)
	le.PutUint64(p[64:], h.durable)
	le.PutUint32(p[72:], h.headerBytes)
	le.PutUint32(p[76:], h.payloadBlocks)
	le.PutUint32(p[80:], h.records)
	for i, t := range h.tails {
		le.PutUint32(p[84+8*i:], uint32(t.segment))
		le.PutUint32(p[88+8*i:], t.block)
	}
	clear(p[84+8*numStreams : fixedBytes])
}

// sealHeader stores the CRC of the header area in it. Payload CRCs must already be in place.
func sealHeader(area []byte) {
	le.PutUint32(area[crcOffset:], 0)
	le.PutUint32(area[crcOffset:], block.CRC(area))
}

// known reports whether this build can read the batch's format version.
func known(p []byte) bool { v := le.Uint16(p[4:]); return v == 1 || v == formatVersion }

// decodeFixed reads the fixed part and checks that its lengths are possible. checkArea verifies the
// rest.
func decodeFixed(p []byte) (h batchHeader, ok bool) {
	if len(p) < fixedBytes || le.Uint32(p) != batchMagic || !known(p) {
		return h, false
	}
	h.kind, h.stream = batchKind(p[6]), p[7]
	copy(h.cluster[:], p[8:24])
	copy(h.disk[:], p[24:40])
	h.segment = SegmentID(le.Uint32(p[40:]))
	h.block = le.Uint32(p[44:])
	h.generation = le.Uint64(p[48:])
	h.number = le.Uint64(p[56:])
	h.durable = le.Uint64(p[64:])
	h.headerBytes = le.Uint32(p[72:])
	h.payloadBlocks = le.Uint32(p[76:])
	h.records = le.Uint32(p[80:])
	for i := range h.tails {
		h.tails[i] = streamPosition{SegmentID(le.Uint32(p[84+8*i:])), le.Uint32(p[88+8*i:])}
	}
	const most = MaxSegmentBytes / block.Size
	ok = h.kind >= kindWrites && h.kind <= kindSeal && h.stream < numStreams &&
		h.headerBytes >= fixedBytes && h.headerBytes <= maxHeaderBytes && h.block < most && h.payloadBlocks < most &&
		h.generation <= h.number && h.durable < h.number
	return h, ok
}

// checkArea reports whether the header area, headerBytes long, matches its CRC.
func checkArea(area []byte) bool {
	var zero [4]byte
	crc := block.CRC(area[:crcOffset])
	crc = block.UpdateCRC(crc, zero[:])
	crc = block.UpdateCRC(crc, area[crcOffset+4:])
	return crc == le.Uint32(area[crcOffset:])
}

// Types of records.
const (
	recSection  = 1
	recMove     = 2
	recSegments = 3
	recVoids    = 4
)

// Flags of a section.
const (
	sectionCreate  = 1 << iota // the replica begins here
	sectionRemove              // the replica ends here
	sectionReset               // all entries before this section are void (L6)
	sectionDamaged             // in a state table: an earlier recovery found the replica damaged (L4)
)

// replicaSection is the part of a batch that belongs to one replica. It holds new entries, if any, and
// the replica's complete state after them. Since the state is complete, a later section makes up for
// the state in an earlier one that is lost.
type replicaSection struct {
	key   ReplicaKey
	flags uint8
	hard  HardState
	trunc EntryID
	last  uint64 // last index of the log after this section
	// prev is the term of the entry before entries[0], or of the entry at last if there are no entries.
	// Recovery uses it to detect that the entry was overwritten by a batch that has since rotted.
	prev    uint64
	first   uint64 // index of entries[0]
	entries []entryRecord
}

// entryRecord is one entry in a header area.
type entryRecord struct {
	term         uint64
	crc          uint32 // of the whole payload
	payloadBytes uint32
	payload      uint32 // block of the segment where the payload begins
	data         []byte // aliases the header area
}

// moveRecord is one moved record in a header area.
type moveRecord struct {
	Record
	from    Location // segment 0 if the blocks came from elsewhere or the origin is unknown
	payload uint32
}

// segmentUse identifies one generation of a segment.
type segmentUse struct {
	id         SegmentID
	generation uint64
}

// voidRange is an inclusive range of batch numbers that a recovery declared invalid, together with a
// segment that may still hold such batches. A batch with one of these numbers is never accepted again (L3).
//
// If there are too many such segments to list, segment is anySegment.
type voidRange struct {
	from, to uint64
	segment  SegmentID
}

// anySegment makes a void apply to all segments that have not been written since its recovery.
const anySegment SegmentID = 0

// decodedBatch is a decoded header area.
type decodedBatch struct {
	batchHeader
	area     []byte // the bytes it was decoded from
	sections []replicaSection
	moves    []moveRecord
	claimed  []segmentUse
	voids    []voidRange
}

// headerEncoder builds a header area in a borrowed buffer.
type headerEncoder struct {
	area    []byte
	records uint32
}

func newEncoder(buf []byte) headerEncoder { return headerEncoder{area: buf[:fixedBytes]} }

// sectionBytes bounds an encoded section without its entries, entryBytes an entry without its data,
// and moveBytes a moved record without its CRCs.
const (
	sectionBytes = 2 + 11*binary.MaxVarintLen64
	entryBytes   = 4 + 3*binary.MaxVarintLen64
	moveBytes    = 1 + 16 + 9*binary.MaxVarintLen64
)

func (e *headerEncoder) section(s *replicaSection, entries int) {
	a := append(e.area, recSection, s.flags)
	for _, v := range [...]uint64{uint64(s.key.Group), uint64(s.key.Replica), s.hard.Term, s.hard.Vote, s.hard.Commit,
		s.trunc.Index, s.trunc.Term, s.last, s.prev, uint64(entries)} {
		a = binary.AppendUvarint(a, v)
	}
	if entries > 0 {
		a = binary.AppendUvarint(a, s.first)
	}
	e.area = a
	e.records++
}

// entry appends an entry to the last section and returns where the CRC of its payload belongs.
func (e *headerEncoder) entry(x *Entry, payloadBytes int) (crcAt int) {
	crcAt = len(e.area)
	a := append(e.area, 0, 0, 0, 0)
	a = binary.AppendUvarint(a, x.Term)
	a = binary.AppendUvarint(a, uint64(len(x.Data)))
	a = binary.AppendUvarint(a, uint64(payloadBytes))
	e.area = append(a, x.Data...)
	return crcAt
}

func (e *headerEncoder) move(r *Record, from Location) {
	a := append(e.area, recMove)
	a = binary.AppendUvarint(a, uint64(r.Key.Group))
	a = binary.AppendUvarint(a, uint64(r.Key.Replica))
	a = append(a, r.Volume[:]...)
	for _, v := range [...]uint64{uint64(r.Chunk), uint64(r.Block), uint64(len(r.CRCs)), uint64(r.Generation),
		uint64(r.Written)} {
		a = binary.AppendUvarint(a, v)
	}
	for _, c := range r.CRCs {
		a = le.AppendUint32(a, c)
	}
	a = binary.AppendUvarint(a, uint64(from.Segment))
	e.area = binary.AppendUvarint(a, uint64(from.Block))
	e.records++
}

func (e *headerEncoder) segments(uses []segmentUse) {
	a := binary.AppendUvarint(append(e.area, recSegments), uint64(len(uses)))
	for _, u := range uses {
		a = binary.AppendUvarint(a, uint64(u.id))
		a = binary.AppendUvarint(a, u.generation)
	}
	e.area = a
	e.records++
}

func (e *headerEncoder) voids(voids []voidRange) {
	a := binary.AppendUvarint(append(e.area, recVoids), uint64(len(voids)))
	for _, v := range voids {
		a = binary.AppendUvarint(a, v.from)
		a = binary.AppendUvarint(a, v.to-v.from)
		a = binary.AppendUvarint(a, uint64(v.segment))
	}
	e.area = a
	e.records++
}

// finish fills in the fixed part and returns the area, padded to whole blocks.
func (e *headerEncoder) finish(h *batchHeader) []byte {
	h.headerBytes = uint32(len(e.area))
	h.records = e.records
	h.put(e.area)
	padded := e.area[:int(h.headerBlocks())*block.Size]
	clear(padded[len(e.area):])
	return padded
}

// recordReader takes values from the front of a record. After the first missing value bad is set and
// every value reads as zero.
type recordReader struct {
	p   []byte
	bad bool
}

func (r *recordReader) uvarint() uint64 {
	v, n := binary.Uvarint(r.p)
	if n <= 0 {
		r.bad, r.p = true, nil
		return 0
	}
	r.p = r.p[n:]
	return v
}

func (r *recordReader) bytes(n uint64) []byte {
	if n > uint64(len(r.p)) {
		r.bad, r.p = true, nil
		return nil
	}
	b := r.p[:n]
	r.p = r.p[n:]
	return b
}

func (r *recordReader) byte() byte {
	if b := r.bytes(1); b != nil {
		return b[0]
	}
	return 0
}

func (r *recordReader) uint32() uint32 {
	if b := r.bytes(4); b != nil {
		return le.Uint32(b)
	}
	return 0
}

// count reads the number of following items, each at least size bytes long.
func (r *recordReader) count(size int) int {
	n := r.uvarint()
	if n > uint64(len(r.p)/size) {
		r.bad, r.p = true, nil
		return 0
	}
	return int(n)
}

// decodeRecords reads the records of a complete header area. Data and CRCs in the result may alias
// area. ok is false if the records are malformed.
func decodeRecords(h *batchHeader, area []byte) (b decodedBatch, ok bool) {
	b.batchHeader, b.area = *h, area[:h.headerBytes]
	r := &recordReader{p: area[fixedBytes:h.headerBytes]}
	at := h.block + h.headerBlocks()
	for range h.records {
		switch r.byte() {
		case recSection:
			at = decodeSection(r, &b, at)
		case recMove:
			at = decodeMove(r, &b, at, le.Uint16(area[4:]) > 1)
		case recSegments:
			for range r.count(2) {
				id, g := r.uvarint(), r.uvarint()
				r.bad = r.bad || id == 0 || id > 1<<32-1
				b.claimed = append(b.claimed, segmentUse{SegmentID(id), g})
			}
		case recVoids:
			for range r.count(3) {
				from, n, id := r.uvarint(), r.uvarint(), r.uvarint()
				r.bad = r.bad || from+n < from || id > 1<<32-1
				b.voids = append(b.voids, voidRange{from, from + n, SegmentID(id)})
			}
		default:
			r.bad = true
		}
		if r.bad || at > h.next() {
			return b, false
		}
	}
	return b, len(r.p) == 0 && at == h.next()
}

func decodeSection(r *recordReader, b *decodedBatch, at uint32) uint32 {
	s := replicaSection{flags: r.byte()}
	s.key = ReplicaKey{block.GroupID(r.uvarint()), block.ReplicaID(r.uvarint())}
	s.hard = HardState{r.uvarint(), r.uvarint(), r.uvarint()}
	s.trunc = EntryID{r.uvarint(), r.uvarint()}
	s.last, s.prev = r.uvarint(), r.uvarint()
	n := r.count(7)
	if n > 0 {
		s.first = r.uvarint()
		s.entries = make([]entryRecord, 0, n)
		if s.first == 0 || s.first <= s.trunc.Index || s.last-s.first != uint64(n-1) {
			r.bad = true
		}
	}
	if s.last < s.trunc.Index || s.last > block.MaxRaftIndex {
		r.bad = true
	}
	for range n {
		e := entryRecord{crc: r.uint32(), term: r.uvarint()}
		dataLen, payloadBytes := r.uvarint(), r.uvarint()
		if payloadBytes > block.MaxEntryBytes || dataLen > MaxDataBytes {
			r.bad = true
		}
		e.data = r.bytes(dataLen)
		if r.bad {
			return at
		}
		e.payloadBytes, e.payload = uint32(payloadBytes), at
		at += blocksOf(int(payloadBytes))
		s.entries = append(s.entries, e)
	}
	b.sections = append(b.sections, s)
	return at
}

func decodeMove(r *recordReader, b *decodedBatch, at uint32, origin bool) uint32 {
	var m moveRecord
	m.Key = ReplicaKey{block.GroupID(r.uvarint()), block.ReplicaID(r.uvarint())}
	copy(m.Volume[:], r.bytes(16))
	chunk, first, n := r.uvarint(), r.uvarint(), r.uvarint()
	generation := r.uvarint()
	m.Written = block.Version(r.uvarint())
	crcs := r.bytes(4 * min(n, block.MaxExtentBlocks+1))
	if origin {
		id, from := r.uvarint(), r.uvarint()
		r.bad = r.bad || id > 1<<32-1 || from >= MaxSegmentBytes/block.Size
		m.from = Location{SegmentID(id), uint16(from)}
	}
	if r.bad || n == 0 || n > block.MaxExtentBlocks || chunk > 1<<32-1 || generation > 1<<32-1 ||
		first+n > block.BlocksPerChunk {
		r.bad = true
		return at
	}
	m.Chunk, m.Block, m.Generation = block.Chunk(chunk), block.Index(first), block.Generation(generation)
	m.CRCs = make([]uint32, n)
	for i := range m.CRCs {
		m.CRCs[i] = le.Uint32(crcs[4*i:])
	}
	m.payload = at
	b.moves = append(b.moves, m)
	return at + uint32(n)
}
