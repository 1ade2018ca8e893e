package backup

import (
	"context"
	"slices"

	"firn.io/firn/internal/block"
)

// diffChunks is how many chunks are compared before their ranges are reported.
const diffChunks = 64

// chunkDiff compares a chunk of two backups.
type chunkDiff struct {
	chunk     block.Chunk
	old, next []objectRef
	// unknown has the blocks of which the old objects say nothing reliable.
	unknown blockBitmap
	// data and zero are the result: the blocks that may differ, and which the next backup has, or does not have.
	data, zero blockBitmap
}

// Diff calls differs for the ranges of next between from and to that may differ from old, in ascending order, until it
// fails. Each range lies in one chunk; zero means that next has nothing there. Diff reads only tables and footers.
//
// The backups may be of different volumes, and in any order. old counts as zero beyond its end, or everywhere if it is
// nil. What the store has lost of old counts as different. Errors are those of a Reader.
func (s *Store) Diff(ctx context.Context, old, next *Manifest, from, to int64,
	differs func(from, to int64, zero bool) error) error {
	r := s.NewReader(next, 0)
	defer r.Close()
	to = min(to, r.Size())
	return r.diff(ctx, old, from, to, func(batch []chunkDiff) error {
		for _, d := range batch {
			if err := d.ranges(from, to, differs); err != nil {
				return err
			}
		}
		return nil
	})
}

// ReadChanges is like Diff from old to the reader's backup, and also fetches the data, with about one request for each
// new object. It calls write concurrently, in no order. data is nil for zeros, and valid until write returns.
func (r *Reader) ReadChanges(ctx context.Context, old *Manifest, from, to int64,
	write func(ctx context.Context, from, to int64, data []byte) error) error {
	ctx, cancel := r.whileOpen(ctx)
	defer cancel()
	to = min(to, r.Size())
	return r.diff(ctx, old, from, to, func(batch []chunkDiff) error {
		return each(ctx, len(batch), func(ctx context.Context, n int) error {
			d := &batch[n]
			packed, want := make([]byte, d.data.bytes()), d.data
			place := func(i int) []byte { return packed[want.without(blocks(int64(i), block.BlocksPerChunk)).bytes():] }
			if err := r.readChunk(ctx, d.chunk, want, func(i int, data []byte) { copy(place(i), data) }); err != nil {
				return r.explain(ctx, err)
			}
			return d.ranges(from, to, func(from, to int64, zero bool) error {
				if zero {
					return write(ctx, from, to, nil)
				}
				return write(ctx, from, to, place(int(block.IndexAt(from)))[from%block.Size:][:to-from])
			})
		})
	})
}

// diff compares the chunks between from and to whose objects differ, and passes them to found in ascending batches.
func (r *Reader) diff(ctx context.Context, old *Manifest, from, to int64, found func([]chunkDiff) error) error {
	if old == nil {
		old = &Manifest{}
	}
	for from = max(from, 0); from < to; {
		end := min(to, (from/partBytes+1)*partBytes)
		chunks, err := r.candidates(ctx, old, from, end)
		if err != nil {
			return r.explain(ctx, err)
		}
		for batch := range slices.Chunk(chunks, diffChunks) {
			err := each(ctx, len(batch), func(ctx context.Context, i int) error {
				return r.compare(ctx, &batch[i], touched(batch[i].chunk, from, end))
			})
			if err != nil {
				return r.explain(ctx, err)
			}
			if err := found(batch); err != nil {
				return err
			}
		}
		from = end
	}
	return nil
}

// candidates returns the chunks that may differ in a range within one part, going by the tables.
func (r *Reader) candidates(ctx context.Context, old *Manifest, from, to int64) (out []chunkDiff, err error) {
	part := int(from / partBytes)
	a, inOld := old.table(part)
	b, inNext := r.m.table(part)
	if !inOld && !inNext || a == b && old.Volume == r.m.Volume && to <= old.SizeBytes {
		return nil, nil
	}
	before, lost := r.table(ctx, old, part)
	if lost != nil && !isBad(lost) {
		return nil, lost
	}
	after, err := r.table(ctx, r.m, part)
	if err != nil {
		return nil, err
	}
	for c := block.ChunkAt(from); block.Offset(c, 0) < to; c++ {
		d := chunkDiff{chunk: c, old: refsOf(old, c, before.objectsOf(c)), next: refsOf(r.m, c, after.objectsOf(c))}
		if lost != nil {
			d.unknown = blocks(0, block.BlocksPerChunk)
		} else if len(d.old) > 0 && old.SizeBytes < to {
			d.unknown = touched(c, old.SizeBytes, to) // objects may hold anything beyond the end of their disk
		}
		if !d.unknown.empty() || !slices.Equal(d.old, d.next) {
			out = append(out, d)
		}
	}
	return out, nil
}

// compare finds those of the wanted blocks that the two backups do not take from the same object.
func (r *Reader) compare(ctx context.Context, d *chunkDiff, want blockBitmap) error {
	// The oldest objects are mostly the same, and give the same blocks unless newer ones hide them.
	old, next := d.old, d.next
	for len(old) > 0 && len(next) > 0 && old[len(old)-1] == next[len(next)-1] {
		old, next = old[:len(old)-1], next[:len(next)-1]
	}
	before, same, err := r.locate(ctx, old, want)
	if isBad(err) {
		same = blockBitmap{}
	} else if err != nil {
		return err
	}
	after, left, err := r.locate(ctx, next, want)
	if err != nil {
		return err
	}
	same = same.without(want.without(left))
	for _, a := range after {
		for _, b := range before {
			if a.ref == b.ref {
				same = same.with(a.blocks.without(a.blocks.without(b.blocks)))
			}
		}
	}
	same = same.without(d.unknown)
	_, d.zero, err = r.locate(ctx, d.next[len(next):], left.without(same))
	d.data = want.without(same).without(d.zero)
	return err
}

// ranges reports the result as ranges of the disk, cut to those between from and to.
func (d *chunkDiff) ranges(from, to int64, do func(from, to int64, zero bool) error) error {
	begin := block.Offset(d.chunk, 0)
	for i := 0; i < block.BlocksPerChunk; {
		first, data, zero := i, d.data.has(i), d.zero.has(i)
		for i < block.BlocksPerChunk && d.data.has(i) == data && d.zero.has(i) == zero {
			i++
		}
		if !data && !zero {
			continue
		}
		if err := do(max(from, begin+int64(first)*block.Size), min(to, begin+int64(i)*block.Size), zero); err != nil {
			return err
		}
	}
	return nil
}
