package seglog

import (
	"cmp"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

const (
	// maxGap is how many unwanted blocks are read to save a call. An SSD takes about as long for either.
	maxGap = 32
	// bulkReaders bounds the reads of survivors in flight, which compete with those of clients.
	bulkReaders = 4
)

// BackgroundReadBytes returns how much collection, defragmentation and scrubbing have read.
func (l *Log) BackgroundReadBytes() uint64 { return l.backgroundRead.Load() }

// backgroundFile counts its reads in BackgroundReadBytes.
type backgroundFile struct {
	vfs.File
	log *Log
}

func (f backgroundFile) ReadAt(p []byte, off int64) (int, error) {
	f.log.backgroundRead.Add(uint64(len(p)))
	return f.File.ReadAt(p, off)
}

// recordRead is a record, and the memory for its payload.
type recordRead struct {
	*liveRecord
	into   []byte
	intact bool
}

func (r *recordRead) end() int { return int(r.from.Block) + len(r.CRCs) }

func compareLocations(a, b Location) int {
	return cmp.Or(cmp.Compare(a.Segment, b.Segment), cmp.Compare(a.Block, b.Block))
}

// readSurvivors reads records into buf, one behind the other, and checks their CRCs. Records that
// cannot be read or fail the check are returned in bad. It blocks.
func (l *Log) readSurvivors(part []liveRecord, buf []byte) (good []Move, bad []liveRecord, bytes []byte) {
	reads := appendReads(nil, part, buf)
	l.readRecords(reads)
	return keepIntact(reads, buf)
}

// appendReads gives the records consecutive places in buf.
func appendReads(reads []recordRead, part []liveRecord, buf []byte) []recordRead {
	for i := range part {
		n := len(part[i].CRCs) * block.Size
		reads, buf = append(reads, recordRead{liveRecord: &part[i], into: buf[:n]}), buf[n:]
	}
	return reads
}

// keepIntact closes the gaps that failed reads have left in buf.
func keepIntact(reads []recordRead, buf []byte) (good []Move, bad []liveRecord, bytes []byte) {
	good = make([]Move, 0, len(reads))
	at := 0
	for _, r := range reads {
		if !r.intact {
			bad = append(bad, *r.liveRecord)
			continue
		}
		if len(bad) > 0 {
			copy(buf[at:], r.into)
		}
		at += len(r.into)
		good = append(good, Move{Record: r.Record, From: r.from})
	}
	return good, bad, buf[:at]
}

// readRecords reads and checks records, with one call for those that lie close together. It blocks.
func (l *Log) readRecords(reads []recordRead) {
	rest := make([]*recordRead, len(reads))
	for i := range reads {
		rest[i] = &reads[i]
	}
	slices.SortFunc(rest, func(a, b *recordRead) int { return compareLocations(a.from, b.from) })
	var spans [][]*recordRead
	for len(rest) > 0 {
		first, n := rest[0].from, 1
		for ; n < len(rest); n++ {
			r := rest[n]
			gap := int(r.from.Block) - rest[n-1].end()
			if r.from.Segment != first.Segment || gap < 0 || gap > maxGap ||
				r.end()-int(first.Block) > maxWindow/block.Size {
				break
			}
		}
		spans, rest = append(spans, rest[:n]), rest[n:]
	}
	_ = each(min(l.opt.Parallel, bulkReaders), len(spans), func(i int) error {
		l.readSpan(spans[i])
		return nil
	})
}

// readSpan reads neighbouring records at once. If that fails, it reads each by itself, so that a bad sector
// costs no other record.
func (l *Log) readSpan(span []*recordRead) {
	first, read := span[0].from, false
	bytes := (span[len(span)-1].end() - int(first.Block)) * block.Size
	l.backgroundRead.Add(uint64(bytes))
	if len(span) > 1 {
		buf := payload.New(bytes)
		if read = l.ReadBlocks(first, buf.Bytes()) == nil; read {
			for _, r := range span {
				copy(r.into, buf.Bytes()[int(r.from.Block-first.Block)*block.Size:])
			}
		}
		buf.Release()
	}
	for _, r := range span {
		r.intact = (read || l.ReadBlocks(r.from, r.into) == nil) && block.FirstBadCRC(r.CRCs, r.into) < 0
	}
}

// readVictimHeaders is readHeaders with few calls where batches are small. It blocks.
func (l *Log) readVictimHeaders(f vfs.File, id SegmentID, generation uint64, from uint32) victimStep {
	f = backgroundFile{f, l}
	w := &readBuffer{file: f, end: l.sb.SegmentBytes, buf: payload.New(maxWindow), off: int64(from) * block.Size,
		size: maxGap * block.Size}
	defer w.buf.Release()
	return l.readHeaders(w, id, generation, from, l.segmentBlocks())
}
