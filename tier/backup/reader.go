package backup

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"

	"firn.io/firn/internal/block"
)

const (
	// defaultCacheBytes is the memory for the caches of a Reader. Half is for data, the rest for tables and footers.
	defaultCacheBytes = 64 << 20
	// maxRequests is how many ranges of objects a Reader fetches at once.
	maxRequests = 32
	// maxGapBytes is how much may be fetched in vain between two frames, to save a request.
	maxGapBytes = 128 << 10
)

// Reader reads the disk that a backup holds at any place, and fetches little more than is read. It never writes to the
// store. Its methods are safe for concurrent use.
//
// An error is of kind Corrupt if the store has lost what the call needs. If the store stays away, or no longer shows
// the backup, tier.Passing holds for it. The next call asks the store again in both cases.
type Reader struct {
	s *Store
	m *Manifest
	// life ends with Close.
	life context.Context
	end  context.CancelFunc

	tables   *flightCache[tableKey, Table]
	indexes  *flightCache[objectRef, *objectIndex]
	frames   *flightCache[frameKey, []byte]
	requests chan struct{}
	fetched  atomic.Int64
	ahead    readahead
}

type tableKey struct {
	backup ID
	part   int
}

// NewReader returns a reader of a backup, without asking the store. If cacheBytes is 0, it caches 64 MiB.
func (s *Store) NewReader(m *Manifest, cacheBytes int64) *Reader {
	cacheBytes = cmp.Or(cacheBytes, defaultCacheBytes)
	r := &Reader{s: s, m: m, requests: make(chan struct{}, maxRequests),
		tables:  newFlightCache[tableKey, Table](cacheBytes / 4),
		indexes: newFlightCache[objectRef, *objectIndex](cacheBytes / 4),
		frames:  newFlightCache[frameKey, []byte](cacheBytes / 2),
		ahead:   readahead{maxBytes: cacheBytes / 5}}
	r.life, r.end = context.WithCancel(context.Background())
	return r
}

// Close cancels all calls, and waits for the readahead.
func (r *Reader) Close() error {
	r.ahead.mu.Lock()
	r.end()
	r.ahead.mu.Unlock()
	r.ahead.running.Wait()
	return nil
}

// Size returns the size of the disk in bytes.
func (r *Reader) Size() int64 { return r.m.SizeBytes }

// Fetched returns how many bytes of tables and objects have come from the store.
func (r *Reader) Fetched() int64 { return r.fetched.Load() }

// whileOpen returns a context that also ends with Close.
func (r *Reader) whileOpen(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(r.life, cancel)
	return ctx, func() { stop(); cancel() }
}

// explain tells a loss from a store that is not mounted.
func (r *Reader) explain(ctx context.Context, err error) error {
	if errors.Is(err, block.NotFound) {
		if away := r.s.trusted(ctx, r.m); away != nil {
			return away
		}
	}
	return explainDamage(err)
}

// table returns the table of a part of m, or nil if the part has no data.
func (r *Reader) table(ctx context.Context, m *Manifest, part int) (Table, error) {
	ref, ok := m.table(part)
	if !ok {
		return nil, nil
	}
	return r.tables.get(ctx, tableKey{m.ID, part}, func() (Table, int, error) {
		t, err := r.s.table(ctx, m, part)
		if err == nil {
			r.fetched.Add(int64(ref.Bytes))
		}
		return t, 24*len(t) + 4*ref.Bytes, err
	})
}

// objectsOf returns the objects of a chunk in the table's part. It may lie beyond the table's end.
func (t Table) objectsOf(c block.Chunk) []Object {
	if i := int(c) % PartChunks; i < len(t) {
		return t[i]
	}
	return nil
}

// ReadAt fills p from off, which need not be aligned. What lies beyond the end of the disk reads as zeros.
func (r *Reader) ReadAt(ctx context.Context, p []byte, off int64) error {
	if off < 0 {
		return block.Errorf(block.Invalid, "a backup cannot be read at offset %d", off)
	}
	clear(p)
	if off >= r.Size() || len(p) == 0 {
		return nil
	}
	ctx, cancel := r.whileOpen(ctx)
	defer cancel()
	end := min(off+int64(len(p)), r.Size())
	r.readAhead(off, end)
	first := block.ChunkAt(off)
	return r.explain(ctx, eachOrOnly(ctx, int(block.ChunkAt(end-1)-first)+1, func(ctx context.Context, n int) error {
		c := first + block.Chunk(n)
		return r.readChunk(ctx, c, touched(c, off, end), func(i int, data []byte) {
			at := block.Offset(c, block.Index(i))
			copy(p[max(at-off, 0):end-off], data[max(off-at, 0):])
		})
	}))
}

// touched returns the blocks of a chunk that overlap a range of the disk.
func touched(c block.Chunk, from, to int64) blockBitmap {
	begin := block.Offset(c, 0)
	return blocks((from-begin)/block.Size, (to-begin+block.Size-1)/block.Size)
}

// eachOrOnly is like each, but needs no goroutine for a single call.
func eachOrOnly(ctx context.Context, n int, do func(ctx context.Context, i int) error) error {
	if n == 1 {
		return do(ctx, 0)
	}
	return each(ctx, n, do)
}

// readChunk calls got, concurrently, for those of the wanted blocks that are in an object.
func (r *Reader) readChunk(ctx context.Context, c block.Chunk, want blockBitmap, got func(i int, data []byte)) error {
	t, err := r.table(ctx, r.m, int(c)/PartChunks)
	if err != nil {
		return err
	}
	sources, _, err := r.locate(ctx, refsOf(r.m, c, t.objectsOf(c)), want)
	if err != nil {
		return err
	}
	return eachOrOnly(ctx, len(sources), func(ctx context.Context, i int) error {
		return r.deliver(ctx, sources[i], got)
	})
}

// Map calls data for the ranges between from and to that may hold data, in ascending order, until it fails. The rest
// is zero. Map reads only tables, and so knows only whole chunks. A range may span many.
func (r *Reader) Map(ctx context.Context, from, to int64, data func(from, to int64) error) error {
	ctx, cancel := r.whileOpen(ctx)
	defer cancel()
	for from, to = max(from, 0), min(to, r.Size()); from < to; {
		part := from / partBytes
		t, err := r.table(ctx, r.m, int(part))
		if err != nil {
			return r.explain(ctx, err)
		}
		end, first := min(to, (part+1)*partBytes), block.ChunkAt(from)
		empty := func(i int) bool { return len(t.objectsOf(first+block.Chunk(i))) == 0 }
		eachGap(min(len(t), int(block.ChunkAt(end-1)-first)+1), empty, func(a, b int) {
			if err == nil {
				err = data(max(from, block.Offset(first+block.Chunk(a), 0)),
					min(end, block.Offset(first+block.Chunk(b), 0)))
			}
		})
		if from = end; err != nil {
			return err
		}
	}
	return nil
}
