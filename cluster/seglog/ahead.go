package seglog

import (
	"io"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

const (
	// aheadSegments bounds, per worker, the segments whose headers were read but not replayed yet.
	aheadSegments = 2
	// maxWindow is the maximum size in bytes of one read. Reads grow to this size where headers are close
	// together.
	maxWindow = 1 << 20
	// maxKeptBytes bounds the header areas that a recovery keeps in memory for entries that must be
	// applied again.
	maxKeptBytes = 128 << 20
)

// headerChain holds the header areas that readArea found in a segment, keyed by the block at which each begins.
type headerChain map[uint32]headerArea

type headerArea struct {
	batchHeader
	area []byte
}

// readChain reads a segment's headers one after the other, up to the first invalid one. It reads
// payloads only where they are so small that skipping them would cost more. It blocks, and uses no
// mutable state of the Log.
func (l *Log) readChain(f vfs.File, id SegmentID) headerChain {
	w := &readBuffer{file: f, end: l.sb.SegmentBytes, buf: payload.New(maxWindow), size: 4 * block.Size}
	defer w.buf.Release()
	c := make(headerChain)
	for at := uint32(0); at < l.segmentBlocks(); {
		h, area, err := l.readArea(w, id, at)
		if err != nil {
			break
		}
		c[at] = headerArea{h, slices.Clone(area)}
		at = h.next()
	}
	return c
}

// readBuffer buffers reads that move forward through a file and skip parts of it. Nearby ranges are
// served from one read of the file, and distant ranges from separate reads.
type readBuffer struct {
	file io.ReaderAt
	end  int64
	buf  *payload.Buf
	off  int64 // offset in the file of buf's content
	n    int   // bytes in buf
	size int   // size of the next read
}

// ReadAt implements io.ReaderAt for aligned p and off.
func (w *readBuffer) ReadAt(p []byte, off int64) (int, error) {
	if w.holds(p, off) {
		return copy(p, w.buf.Bytes()[off-w.off:]), nil
	}
	if hop := off - w.off; hop <= 2*int64(w.n) {
		w.size = min(2*w.size, maxWindow)
	} else if hop > 4*int64(w.size) {
		w.size = max(w.size/2, block.Size)
	}
	w.off, w.n = off, int(min(int64(max(w.size, len(p))), w.end-off, maxWindow))
	if w.n < len(p) || readFull(w.file, w.buf.Bytes()[:w.n], off) != nil {
		w.n, w.size = 0, block.Size // a bad sector may take long to fail, so it is not read again and again
		return w.file.ReadAt(p, off)
	}
	return copy(p, w.buf.Bytes()), nil
}

func (w *readBuffer) holds(p []byte, off int64) bool {
	return off >= w.off && off+int64(len(p)) <= w.off+int64(w.n)
}

// batchAt returns the batch at a block, from the headers read ahead if possible.
func (l *Log) batchAt(s *segment, at uint32, ahead headerChain) (decodedBatch, error) {
	if a, ok := ahead[at]; ok {
		if b, ok := decodeRecords(&a.batchHeader, a.area); ok {
			return b, nil
		}
		return decodedBatch{}, errNoBatch
	}
	return l.readBatch(s.file, s.id, at)
}

// headerCache caches the header areas that hold entries above the durably applied index, keyed by
// segment and block. Raft reads these entries again when the replicas open. A batch has entries of many
// replicas, and each replica reads its entries separately, so without this cache the same area would be
// read many times.
type headerCache map[SegmentID]map[uint32][]byte

// keep adds the header area of an accepted batch to Log.kept.
func (r *logRecovery) keep(b *decodedBatch) {
	if r.keptBytes+int(b.headerBytes) > maxKeptBytes || !r.unapplied(b) {
		return
	}
	of := r.l.kept[b.segment]
	if of == nil {
		of = make(map[uint32][]byte)
		r.l.kept[b.segment] = of
	}
	of[b.block] = slices.Clone(b.area)
	r.keptBytes += len(b.area)
}

// unapplied reports whether a batch has an entry that is not durably applied.
func (r *logRecovery) unapplied(b *decodedBatch) bool {
	for i := range b.sections {
		s := &b.sections[i]
		if n := len(s.entries); n > 0 {
			if id, ok := r.l.appliedOf(s.key); !ok || s.first+uint64(n)-1 > id.Index {
				return true
			}
		}
	}
	return false
}

// Recovered frees the memory that recovery keeps to make replicas open fast. It may be called more
// than once.
func (l *Log) Recovered() {
	l.mu.Lock()
	l.kept = nil
	l.mu.Unlock()
}

// decodeKept decodes a kept header area. It was intact when it was read.
func decodeKept(area []byte) (decodedBatch, error) {
	if h, ok := decodeFixed(area); ok {
		if b, ok := decodeRecords(&h, area); ok {
			return b, nil
		}
	}
	return decodedBatch{}, errNoBatch
}
