package seglog

import (
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// TrialRead chooses a written block at random, so that no cache of the disk is likely to have it. The function that
// it returns reads the block past the page cache, and reports whether it could. That function blocks, and may be
// called from any goroutine.
func (l *Log) TrialRead() func() bool {
	r := l.loop.Rand()
	from := r.IntN(len(l.segs) + 1)
	for i := range l.segs {
		s := l.segs[(from+i)%len(l.segs)]
		blocks := s.next
		if s.state == sealed {
			blocks = l.segmentBlocks()
		}
		if s.file == nil || blocks == 0 {
			continue
		}
		name, off := segmentName(l.dir, s.id), r.Int64N(int64(blocks))*block.Size
		return func() bool {
			f, err := l.fs.Open(name, vfs.ReadOnly|vfs.Direct, vfs.ClassOther) // s.file may use the page cache
			if err != nil {
				return false
			}
			buf := payload.New(block.Size)
			defer buf.Release()
			err = readFull(f, buf.Bytes(), off)
			return f.Close() == nil && err == nil
		}
	}
	return func() bool { return false }
}
