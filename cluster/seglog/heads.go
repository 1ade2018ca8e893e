package seglog

import (
	"errors"
	"path"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// openSegments opens the existing segment files. It syncs any data that a killed process may have left
// in the page cache, and makes sure that later reads come from the disk.
func (r *logRecovery) openSegments() error {
	l := r.l
	folder := path.Join(l.dir, logDir)
	if err := l.fs.MkdirAll(folder); err != nil {
		return err
	}
	names, err := l.fs.List(folder)
	if err != nil {
		return err
	}
	var there []*segment
	for _, name := range names {
		id, ok := parseSegmentName(name)
		if !ok {
			continue
		}
		if id > MaxSegments {
			return block.Errorf(block.Unsupported,
				"%s holds segment %d, this build knows %d: start the build of Firn that wrote it, or a newer one; nothing on the disk was changed",
				folder, id, MaxSegments)
		}
		for int(id) > len(l.segs) {
			l.segs = append(l.segs, &segment{id: SegmentID(len(l.segs) + 1)})
		}
		there = append(there, l.segs[id-1])
	}
	if err := each(l.opt.Parallel, len(there), func(i int) error { return l.openFile(there[i]) }); err != nil {
		return err
	}
	return l.fs.SyncDir(folder)
}

// openFile opens a segment's file at full size and makes the page cache and the disk agree.
func (l *Log) openFile(s *segment) error {
	f, err := l.fs.Open(segmentName(l.dir, s.id), vfs.Direct, vfs.ClassLog)
	if err != nil {
		return err
	}
	s.file, s.state = f, sealed
	size, err := f.Size()
	if err == nil && size < l.sb.SegmentBytes {
		if unwritten(f, size) && !l.lives(s) { // its creation was interrupted, or ran out of space
			s.file, s.state = nil, missing
			if err := f.Close(); err != nil {
				return err
			}
			return l.fs.Remove(segmentName(l.dir, s.id))
		}
		err = f.Allocate(0, l.sb.SegmentBytes)
	}
	if err == nil {
		err = f.Sync()
	}
	if err == nil {
		err = f.DropCache()
	}
	return err
}

// MaxSegments bounds the number of segments of a disk: 128 TiB at 64 MiB each. Open does not look for
// segments beyond it.
const MaxSegments = 1 << 21

// segmentHead is the content of a segment's block 0.
type segmentHead struct {
	batchHeader
	err error
}

// findTable reads the head of every segment and keeps the newest state table.
func (r *logRecovery) findTable() error {
	l := r.l
	var odd []*segment
	found := make([]segmentHead, len(l.segs))
	_ = each(l.opt.Parallel, len(l.segs), func(i int) error {
		if f := l.segs[i].file; f != nil {
			b, err := l.readBatch(f, l.segs[i].id, 0)
			found[i] = segmentHead{b.batchHeader, err}
		}
		return nil
	})
	for i, s := range l.segs {
		if s.file == nil {
			continue
		}
		b := &found[i]
		if errors.Is(b.err, block.Unsupported) {
			return b.err
		}
		if b.err != nil || b.kind != kindTable || b.generation != b.number {
			s.state = free
			if s.fresh = zeroHead(s.file); !s.fresh || l.lives(s) {
				odd = append(odd, s)
			}
			continue
		}
		s.generation, s.last, s.stream = b.number, b.number, b.stream
		r.heads[s.id] = b.batchHeader
		if b.number > r.table.number {
			r.table.batchHeader = b.batchHeader
		}
	}
	if r.table.number > 0 {
		table, err := l.readBatch(l.segment(r.table.segment).file, r.table.segment, 0)
		if err != nil {
			return err
		}
		r.table = table
	}
	r.voids = r.table.voids
	for id, h := range r.heads {
		if r.void(h.number) {
			return block.Errorf(block.Corrupt, "segment %d begins with batch %d, which was cut off", id, h.number)
		}
	}
	return r.probe(odd)
}

// findGone finds segments whose files are gone although the index points into them. Their content
// counts as rotten. They must stay allocated: if their ids were reused, the index would mistake new blocks
// for the lost ones, and would free the new blocks when the lost ones are overwritten.
func (r *logRecovery) findGone() {
	l := r.l
	if r.table.number == 0 || l.opt.Live == nil {
		return
	}
	for id := SegmentID(1); int(id) <= max(l.maxSegments, len(l.segs)); id++ {
		if s := l.segment(id); s != nil && s.state != missing || !l.opt.Live(id, 0) {
			continue
		}
		for int(id) > len(l.segs) {
			l.segs = append(l.segs, &segment{id: SegmentID(len(l.segs) + 1)})
		}
		s := l.segment(id)
		s.state, s.generation, s.last = sealed, 1, 1
		l.noteCorruption(s)
		l.opt.Log.Warn("the file of a segment is gone, and the index points into it", "segment", id)
		if l.w.open[fresh] == nil {
			// No segment is known to follow the last seal. The missing one may have been next, and
			// may have held votes.
			r.corrupt(fresh, id, 0, r.last.number+1)
		}
	}
}

// remakeGone creates new empty files for the segments that findGone found, so that collection triggers their
// repair, as for other rotten segments. It runs after Log.cut, which records what was lost with those segments.
func (l *Log) remakeGone() (err error) {
	for _, s := range l.segs {
		if s.state == sealed && s.file == nil {
			if s.file, err = l.makeFile(s.id); err != nil {
				return err
			}
		}
	}
	return nil
}

// lives reports whether a segment may hold live blocks, that is, blocks that the durable index points at.
func (l *Log) lives(s *segment) bool { return l.opt.Live == nil || l.opt.Live(s.id, 0) }

// zeroHead reports whether a segment was never written. It checks two blocks: if only the head of a
// used segment was zeroed, the next block holds more of its table, or a batch.
func zeroHead(f vfs.File) bool { return unwritten(f, headBytes) }

// headBytes is how much of a segment is checked to find out whether it was ever written.
const headBytes = 2 * block.Size

// unwritten reports whether a file of the given size begins with zeros.
func unwritten(f vfs.File, size int64) bool {
	p := payload.New(headBytes).Bytes()[:min(size, headBytes)&^(block.Size-1)]
	if readFull(f, p, 0) != nil {
		return false
	}
	for _, b := range p {
		if b != 0 {
			return false
		}
	}
	return true
}

// probe examines segments whose head is neither valid nor unused. Either the head was torn while
// the segment was being reused, and nothing newer follows, or it has rotted. A segment that holds
// batches, or blocks that the index points at, stays sealed until the index no longer needs it.
func (r *logRecovery) probe(odd []*segment) error {
	for _, s := range odd {
		h, newer, err := r.resync(s, 1, 0, r.table.number)
		if err != nil {
			return err
		}
		if !newer {
			var older bool
			if h, older, err = r.resync(s, 1, 0, 0); err != nil {
				return err
			}
			if !older {
				if r.l.opt.Live != nil && r.l.opt.Live(s.id, 0) {
					r.l.opt.Log.Warn("no header of a segment can be read; the segment is kept, since the index points into it",
						"segment", s.id)
					s.state, s.fresh, s.generation, s.last = sealed, false, 1, 1
					r.l.noteCorruption(s)
				}
				continue
			}
		}
		if r.table.number == 0 {
			return block.Errorf(block.Corrupt,
				"segment %d holds batches, and no segment begins with a state table that can be read: the heads have rotted. "+
					"Replace the disk, and its replicas are filled from others; nothing on it was changed", s.id)
		}
		s.state, s.fresh, s.generation, s.last = sealed, false, h.generation, h.number
		r.l.noteCorruption(s)
		if newer {
			r.heads[s.id] = batchHeader{stream: h.stream, number: h.generation, generation: h.generation, segment: s.id}
			r.table.claimed = append(r.table.claimed, segmentUse{s.id, h.generation})
		}
	}
	return nil
}
