package seglog

import (
	"errors"
	"io"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// errNoBatch means that there is no valid batch at the given place.
var errNoBatch = errors.New("no valid batch header")

// readArea reads the header area at a block of a segment. It checks that the area is intact and
// belongs there. Otherwise it returns errNoBatch, or the disk's error.
func (l *Log) readArea(f io.ReaderAt, id SegmentID, at uint32) (h batchHeader, area []byte, err error) {
	first := payload.New(block.Size).Bytes()
	if err := readFull(f, first, int64(at)*block.Size); err != nil {
		return h, nil, err
	}
	h, ok := decodeFixed(first)
	if !ok && le.Uint32(first) == batchMagic && !known(first) {
		return h, nil, l.otherFormat(f, id, at, first)
	}
	if !ok || h.cluster != l.sb.Cluster || h.disk != l.sb.Disk || h.segment != id || h.block != at ||
		h.next() > l.segmentBlocks() {
		return h, nil, errNoBatch
	}
	area = first
	if n := int(h.headerBlocks()) * block.Size; n > block.Size {
		area = payload.New(n).Bytes()
		copy(area, first)
		if err := readFull(f, area[block.Size:], int64(at+1)*block.Size); err != nil {
			return h, nil, err
		}
	}
	area = area[:h.headerBytes]
	if !checkArea(area) {
		return h, nil, errNoBatch
	}
	return h, area, nil
}

// otherFormat returns an error of kind Unsupported if another build of Firn wrote the batch at the
// given block in an unknown format. Every format keeps magic, version, identity, length and CRC where format
// 1 has them, so they can be checked even if the version is unknown. If the identity, length or CRC is wrong,
// the unknown version is the result of rot, and otherFormat returns errNoBatch.
func (l *Log) otherFormat(f io.ReaderAt, id SegmentID, at uint32, first []byte) error {
	bytes := le.Uint32(first[72:])
	h := batchHeader{segment: SegmentID(le.Uint32(first[40:])), block: le.Uint32(first[44:]), headerBytes: bytes}
	copy(h.cluster[:], first[8:24])
	copy(h.disk[:], first[24:40])
	if h.cluster != l.sb.Cluster || h.disk != l.sb.Disk || h.segment != id || h.block != at ||
		bytes < fixedBytes || bytes > maxHeaderBytes || h.next() > l.segmentBlocks() {
		return errNoBatch
	}
	area := payload.New(int(h.headerBlocks()) * block.Size).Bytes()
	if err := readFull(f, area, int64(at)*block.Size); err != nil {
		return err
	}
	if !checkArea(area[:bytes]) {
		return errNoBatch
	}
	return block.Errorf(block.Unsupported, "block %d of segment %d has format %d of the log, this build knows %d: "+
		"start the build of Firn that wrote it, or a newer one; nothing on the disk was changed", at, id,
		le.Uint16(first[4:]), formatVersion)
}

// readBatch reads and decodes the batch at a block.
func (l *Log) readBatch(f io.ReaderAt, id SegmentID, at uint32) (decodedBatch, error) {
	h, area, err := l.readArea(f, id, at)
	if err != nil {
		return decodedBatch{}, err
	}
	b, ok := decodeRecords(&h, area)
	if !ok {
		return b, errNoBatch
	}
	return b, nil
}

// readFull fills p. It returns errNoBatch if the file ends first.
func readFull(f io.ReaderAt, p []byte, off int64) error {
	n, err := f.ReadAt(p, off)
	if n == len(p) {
		return nil
	}
	if err == io.EOF || err == nil {
		return errNoBatch
	}
	return err
}

// ReadBlocks fills p with the blocks that begin at loc. p is a multiple of 4 KiB at an aligned
// address, as in a payload.Buf. It blocks and may be called from any goroutine. The caller makes
// sure that loc stays valid, through a Pin or because the index points at it, and checks the CRCs.
// Errors are of kind Unavailable once the log is closed, and of kind Corrupt otherwise.
func (l *Log) ReadBlocks(loc Location, p []byte) error {
	f, off, err := l.Locate(loc)
	if err != nil {
		return err
	}
	if err := readFull(f, p, off); err != nil {
		return block.Wrap(block.Corrupt, err, "read %d bytes at block %d of segment %d", len(p), loc.Block, loc.Segment)
	}
	return nil
}

// Locate returns where ReadBlocks would read, for a caller that reads by itself under the same rules.
func (l *Log) Locate(loc Location) (f vfs.File, off int64, err error) {
	l.mu.RLock()
	if s := l.segment(loc.Segment); s != nil {
		f = s.file
	}
	shut := l.shut
	l.mu.RUnlock()
	switch {
	case shut:
		return nil, 0, l.closedError()
	case f == nil:
		return nil, 0, block.Errorf(block.Corrupt, "segment %d, which should hold data, does not exist", loc.Segment)
	}
	return f, int64(loc.Block) * block.Size, nil
}

// ReadEach calls f(0) to f(n-1), in any order, and concurrently if Options.Parallel allows it. f is
// meant to call ReadBlocks. ReadEach waits for all calls, and if any fail, it returns one of their
// errors. It blocks and may be called from any goroutine.
func (l *Log) ReadEach(n int, f func(int) error) error { return each(l.opt.Parallel, n, f) }

func (l *Log) closedError() error {
	return block.Errorf(block.Unavailable, "the log of disk %v is closed", l.sb.Disk)
}

// maxReadEntries bounds one Read.
const maxReadEntries = 4096

// Read returns consecutive durable entries from lo up to, but not including, hi: at least one, and
// as many as fit in maxBytes of payload and data together. If payloads is set, each entry carries
// its payload with its CRC checked, and the caller owns one reference to it. Read blocks and may be
// called from any goroutine. Errors are of kind Unavailable if the log is closed or lo is truncated
// or not durable, and of kind Corrupt if the stored data fails its check.
func (r *Replica) Read(lo, hi uint64, maxBytes int, payloads bool) ([]Entry, error) {
	l := r.log
	l.mu.RLock()
	if l.shut {
		l.mu.RUnlock()
		return nil, l.closedError()
	}
	if lo <= r.trunc.Index || lo >= hi || lo > min(r.durable, r.LastIndex()) {
		first, last := r.FirstIndex(), r.durable
		l.mu.RUnlock()
		return nil, block.Errorf(block.Unavailable, "entries [%d, %d) of %v: the disk has %d..%d", lo, hi, r.key, first,
			last)
	}
	var slots []entryLocation
	var files []vfs.File
	var areas [][]byte // header areas of their batches, where recovery kept them
	bytes := 0
	for i := lo; i < hi && i <= r.durable && i <= r.LastIndex() && len(slots) < maxReadEntries; i++ {
		s := *r.slot(i)
		if bytes += int(s.bytes); bytes > maxBytes && len(slots) > 0 {
			break
		}
		slots = append(slots, s)
		files = append(files, l.segment(s.segment).file)
		areas = append(areas, l.kept[s.segment][uint32(s.batch)])
	}
	unpin := l.Pin()
	l.mu.RUnlock()
	defer unpin()

	var out []Entry
	var at decodedBatch
	bytes = 0
	for k, s := range slots {
		if at.segment != s.segment || at.block != uint32(s.batch) || k == 0 {
			b, err := decodeKept(areas[k])
			if err != nil {
				b, err = l.readBatch(files[k], s.segment, uint32(s.batch))
			}
			if err != nil {
				return finishRead(out, block.Wrap(block.Corrupt, err, "entry %d of %v, block %d of segment %d",
					lo+uint64(k), r.key, s.batch, s.segment))
			}
			at = b
		}
		x, ok := at.entryAt(int(s.ord), r.key, lo+uint64(k))
		if !ok {
			return finishRead(out, block.Errorf(block.Corrupt, "entry %d of %v is not at block %d of segment %d",
				lo+uint64(k), r.key, s.batch, s.segment))
		}
		bytes += len(x.data) + int(x.payloadBytes)
		if k > 0 && bytes > maxBytes {
			break
		}
		e := Entry{Term: x.term, Index: lo + uint64(k), Data: x.data}
		if payloads && x.payloadBytes > 0 {
			p, err := readPayload(files[k], &x)
			if err != nil {
				return finishRead(out, block.Wrap(block.Corrupt, err,
					"payload of entry %d of %v, block %d of segment %d", e.Index, r.key, x.payload, s.segment))
			}
			e.Payload = p
		}
		out = append(out, e)
	}
	return out, nil
}

// finishRead returns the entries read before an error, or the error if there are none.
func finishRead(out []Entry, err error) ([]Entry, error) {
	if len(out) > 0 {
		return out, nil
	}
	return nil, err
}

// entryAt finds an entry by its position in the batch.
func (b *decodedBatch) entryAt(ord int, key ReplicaKey, index uint64) (entryRecord, bool) {
	for i := range b.sections {
		s := &b.sections[i]
		if ord < len(s.entries) {
			return s.entries[ord], s.key == key && s.first+uint64(ord) == index
		}
		ord -= len(s.entries)
	}
	return entryRecord{}, false
}

func readPayload(f vfs.File, x *entryRecord) (*payload.Buf, error) {
	p := payload.New(int(x.payloadBytes))
	whole := p.Bytes()[:int(blocksOf(int(x.payloadBytes)))*block.Size]
	err := readFull(f, whole, int64(x.payload)*block.Size)
	if err == nil && block.CRC(p.Bytes()) != x.crc {
		err = errors.New("checksum mismatch")
	}
	if err != nil {
		p.Release()
		return nil, err
	}
	return p, nil
}
