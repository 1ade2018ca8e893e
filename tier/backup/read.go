package backup

import (
	"context"
	"maps"
	"slices"
	"sort"
	"sync"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// object reads and checks an object of a chunk. The result has no Data.
func (s *Store) object(ctx context.Context, v block.VolumeID, c block.Chunk, o Object) (*tier.Object, error) {
	out, _, err := s.decoded(ctx, v, c, o, false)
	return out, err
}

// decoded is like object, and also returns the blocks of each frame. If guessed is set, o comes from a listing, and has
// no CRC.
func (s *Store) decoded(ctx context.Context, v block.VolumeID, c block.Chunk, o Object,
	guessed bool) (out *tier.Object, frames [][]byte, err error) {
	if err := s.PaceDownload(ctx, int(o.Bytes)); err != nil {
		return nil, nil, err
	}
	err = s.get(ctx, o.name(v, c), int(o.Bytes), func(p []byte) (err error) {
		if out, frames, err = tier.DecodeFrames(p); err != nil {
			return err
		}
		if len(p) != int(o.Bytes) || !guessed && footerCRC(p) != o.CRC || out.Volume != o.home(v) || out.Chunk != c {
			return block.Errorf(block.Corrupt, "this is another object than the backup has stored")
		}
		return nil
	})
	return out, frames, err
}

// content fills p with a chunk. The error is of kind Corrupt for a damaged object, NotFound for a
// missing one.
func (s *Store) content(ctx context.Context, v block.VolumeID, c block.Chunk, objects []Object, p []byte) error {
	_, err := s.overlay(ctx, v, c, objects, false, p)
	return err
}

// overlay is like content, and returns the blocks that the objects hold. It stops at the first object that it cannot
// read, since that one may have replaced any block of the older ones. The blocks so far are right.
func (s *Store) overlay(ctx context.Context, v block.VolumeID, c block.Chunk, objects []Object, guessed bool,
	p []byte) (have blockBitmap, err error) {
	var mu sync.Mutex
	var from [block.BlocksPerChunk]int // the object that each block in have is from
	good := len(objects)               // the first that has failed
	for first, n := 0, 0; first < good; first += n {
		n = fetchedTogether(objects[first:])
		canceled := each(ctx, n, func(ctx context.Context, k int) error {
			k += first
			got, frames, failed := s.decoded(ctx, v, c, objects[k], guessed)
			mu.Lock()
			defer mu.Unlock()
			if failed == nil {
				eachBlock(got.Runs, frames, func(i int, data []byte) {
					if !have.has(i) || k < from[i] {
						have.set(i)
						from[i] = k
						copy(blockAt(p, i), data)
					}
				})
			} else if k < good {
				good, err = k, failed
			}
			return nil
		})
		if canceled != nil {
			return blockBitmap{}, canceled
		}
	}
	var right blockBitmap
	for i, k := range from {
		if have.has(i) && k < good {
			right.set(i)
		} else {
			clear(blockAt(p, i))
		}
	}
	return right, err
}

// fetchedTogether returns how many of the objects take no more memory than a single one may. Most are small, so a
// restore would otherwise wait for many round trips in a row.
func fetchedTogether(objects []Object) (n int) {
	for bytes := 0; n < len(objects); n++ {
		if bytes += int(objects[n].Bytes); n > 0 && bytes > maxStored {
			break
		}
	}
	return n
}

// eachBlock calls do with each block of an object.
func eachBlock(runs []block.ColdRun, frames [][]byte, do func(i int, data []byte)) {
	var data []byte
	for _, r := range runs {
		if len(data) == 0 { // no run leaves its frame
			data, frames = frames[0], frames[1:]
		}
		for i := range int(r.Count) {
			do(int(r.Block)+i, data[:block.Size])
			data = data[block.Size:]
		}
	}
}

// Content reads the disk that a backup holds, from its beginning to its end. Its methods must not be
// called concurrently.
type Content struct {
	s    *Store
	m    *Manifest
	ctx  context.Context
	stop context.CancelFunc
	// tables caches the most recent tables, by part: the one for the current read, and the one for
	// read-ahead.
	tables map[int]Table
	// ahead holds the chunks that are being read ahead, in ascending order.
	ahead []*chunkFetch
	free  [][]byte
	// salvage is nil unless Salvage was called.
	salvage *salvageState
}

// chunkFetch is a chunk that is being read.
type chunkFetch struct {
	chunk block.Chunk
	data  []byte
	err   error
	done  chan struct{}
}

// Open returns the content of a backup. ctx bounds the lifetime of the Content.
func (s *Store) Open(ctx context.Context, m *Manifest) *Content {
	c := &Content{s: s, m: m, tables: map[int]Table{}}
	c.ctx, c.stop = context.WithCancel(ctx)
	return c
}

// Close ends all reads.
func (c *Content) Close() error {
	c.stop()
	for _, f := range c.ahead {
		<-f.done
	}
	return nil
}

// Size returns the size of the disk in bytes.
func (c *Content) Size() int64 { return c.m.SizeBytes }

// next returns the first chunk that has objects, starting the search at the given chunk, together with those
// objects. The slice is nil if there is no such chunk.
func (c *Content) next(ctx context.Context, from block.Chunk) (at block.Chunk, objects []Object, err error) {
	first := sort.Search(len(c.m.Tables), func(i int) bool { return c.m.Tables[i].Part >= int(from)/PartChunks })
	for _, ref := range c.m.Tables[first:] {
		t, known := c.tables[ref.Part]
		if !known {
			if t, err = c.table(ctx, ref); err != nil {
				return 0, nil, err
			}
			for len(c.tables) > 1 {
				delete(c.tables, slices.Min(slices.Collect(maps.Keys(c.tables))))
			}
			c.tables[ref.Part] = t
		}
		for i := max(0, int(from)-ref.Part*PartChunks); i < len(t); i++ {
			if len(t[i]) > 0 {
				return block.Chunk(ref.Part*PartChunks + i), t[i], nil
			}
		}
	}
	return 0, nil, nil
}

// Next returns the first range at or after off that may hold nonzero data. If there is none, it returns
// an empty range at the end of the disk.
func (c *Content) Next(ctx context.Context, off int64) (from, to int64, err error) {
	at, objects, err := c.next(ctx, block.ChunkAt(off))
	if err != nil || objects == nil {
		return c.m.SizeBytes, c.m.SizeBytes, err
	}
	begin := block.Offset(at, 0)
	return min(max(off, begin), c.m.SizeBytes), min(begin+block.ChunkBytes, c.m.SizeBytes), nil
}

// Load fills p from off. Offsets must ascend. The following chunks are read ahead.
func (c *Content) Load(ctx context.Context, p []byte, off int64) error {
	for len(p) > 0 {
		at := block.ChunkAt(off)
		in := int(off - block.Offset(at, 0))
		n := min(len(p), block.ChunkBytes-in)
		f, err := c.fetch(ctx, at)
		if err != nil {
			return err
		}
		if f == nil {
			clear(p[:n])
		} else {
			copy(p[:n], f.data[in:])
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// fetch returns a chunk, or nil if it is zero.
func (c *Content) fetch(ctx context.Context, at block.Chunk) (*chunkFetch, error) {
	for len(c.ahead) > 0 && c.ahead[0].chunk < at {
		<-c.ahead[0].done
		c.free = append(c.free, c.ahead[0].data)
		c.ahead = c.ahead[1:]
	}
	next := at
	if n := len(c.ahead); n > 0 {
		next = c.ahead[n-1].chunk + 1
	}
	for len(c.ahead) < workers {
		chunk, objects, err := c.next(ctx, next)
		if err != nil {
			return nil, err
		}
		if objects == nil {
			break
		}
		c.begin(chunk, objects)
		next = chunk + 1
	}
	if len(c.ahead) == 0 || c.ahead[0].chunk != at {
		return nil, nil
	}
	f := c.ahead[0]
	select {
	case <-f.done:
		return f, f.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// begin starts to read a chunk.
func (c *Content) begin(at block.Chunk, objects []Object) {
	f := &chunkFetch{chunk: at, done: make(chan struct{})}
	if n := len(c.free); n > 0 {
		f.data, c.free = c.free[n-1], c.free[:n-1]
	} else {
		f.data = make([]byte, block.ChunkBytes)
	}
	c.ahead = append(c.ahead, f)
	var lostTable error
	if c.salvage != nil {
		lostTable = c.salvage.lost[int(at)/PartChunks]
	}
	go func() {
		defer close(f.done)
		f.err = c.read(at, objects, lostTable, f.data)
	}()
}
