package cluster

import (
	"context"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Cost is what a revert or a flatten would write, in bytes of one copy. Callers compare it with the room on the
// disks and with the quota before anything is changed (O5).
type Cost struct {
	// Added is how much more each group would hold. It can be negative.
	Added map[block.GroupID]int64
	// Written is all the data to write. Fresh is the part of it for blocks in which the volume has no data.
	Written, Fresh int64
	// Untouched is the volume's own data that stays as it is, including cold data.
	Untouched int64
}

// Range is a range of a volume, in bytes.
type Range struct{ Offset, Bytes int64 }

// mapFunc is a function like Attachment.Map.
type mapFunc func(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error))

// mapAll calls each mapper for the same chunks. The results are cut to the length of the shortest.
func mapAll(ctx context.Context, from, to block.Chunk, mappers []mapFunc, done func([][]block.Extent, error)) {
	maps := make([][]block.Extent, len(mappers))
	part := joinAll(len(mappers), func(err error) {
		shortest := block.Extent{Bytes: block.Offset(to-from, 0)}
		for _, m := range maps {
			shortest.Bytes = min(shortest.Bytes, length(m))
		}
		for i := range maps {
			maps[i] = overlay(maps[i], []block.Extent{shortest},
				func(is, _ block.ExtentState) block.ExtentState { return is })
		}
		done(maps, err)
	})
	for i, m := range mappers {
		m(ctx, from, to, func(got []block.Extent, err error) {
			maps[i] = got
			part(err)
		})
	}
}

// walk passes the maps of the first size bytes to visit, one stretch after the other. at is where the maps begin.
// visit calls next when it is done with them.
func walk(ctx context.Context, size int64, mappers []mapFunc,
	visit func(at int64, maps [][]block.Extent, next func(error)), done func(error)) {
	var step func(at int64)
	step = func(at int64) {
		mapAll(ctx, block.ChunkAt(at), block.ChunkAt(size-1)+1, mappers, func(maps [][]block.Extent, err error) {
			if err != nil {
				done(err)
				return
			}
			visit(at, maps, func(err error) {
				if at += length(maps[0]); err != nil || at >= size {
					done(err)
					return
				}
				step(at)
			})
		})
	}
	step(0)
}

// writtenSince returns a mapper for the volume's own blocks of generations above since, without a parent's.
func (a *Attachment) writtenSince(since block.Generation) mapFunc {
	return func(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
		a.mapSince(ctx, since, from, to, done)
	}
}

// where returns the ranges in which the states of two maps, which begin at offset at, meet a condition. No range
// crosses the end of a chunk.
func where(at int64, a, b []block.Extent, meet func(a, b block.ExtentState) bool) (out []Range) {
	for _, e := range overlay(a, b, func(a, b block.ExtentState) block.ExtentState {
		if meet(a, b) {
			return block.Data
		}
		return block.Hole
	}) {
		end := at + e.Bytes
		for e.State == block.Data && at < end {
			to := min(end, block.Offset(block.ChunkAt(at)+1, 0))
			out, at = append(out, Range{at, to - at}), to
		}
		at = end
	}
	return out
}

// take counts one stretch of v. todo is what would be written there, as in revertStep.todo, and own is
// the map of v's own blocks. It returns the ranges to which data would be written.
func (c *Cost) take(v *meta.VolumeMeta, at int64, todo, own []block.Extent) []Range {
	written := where(at, todo, own, func(todo, _ block.ExtentState) bool { return todo == block.Data })
	c.Written += c.add(v, written, 1)
	c.Fresh += sum(where(at, todo, own,
		func(todo, own block.ExtentState) bool { return todo == block.Data && own != block.Data }))
	c.Untouched += sum(where(at, todo, own,
		func(todo, own block.ExtentState) bool { return todo == block.Hole && own == block.Data }))
	return written
}

// add adds the ranges to their groups, or subtracts them if sign is -1. It returns their size.
func (c *Cost) add(v *meta.VolumeMeta, ranges []Range, sign int64) int64 {
	if c.Added == nil {
		c.Added = map[block.GroupID]int64{}
	}
	for _, r := range ranges {
		if g, ok := v.Group(block.ChunkAt(r.Offset)); ok {
			c.Added[g] += sign * r.Bytes
		}
	}
	return sum(ranges)
}

func sum(ranges []Range) (bytes int64) {
	for _, r := range ranges {
		bytes += r.Bytes
	}
	return bytes
}

// maxProbes bounds the reads that Attachment.probe has in flight.
const maxProbes = 64

// probe reads the first block of each overlap of a range with a doubt, and drops the data. The ranges must lie
// within the volume.
func (a *Attachment) probe(ctx context.Context, ranges, doubts []Range, done func(error)) {
	var offsets []int64
	for _, r := range ranges {
		for _, d := range doubts {
			if at := max(r.Offset, d.Offset); at < min(r.Offset+r.Bytes, d.Offset+d.Bytes) {
				offsets = append(offsets, at)
			}
		}
	}
	var next func(error)
	next = func(err error) {
		if err != nil || len(offsets) == 0 {
			done(err)
			return
		}
		now := offsets[:min(len(offsets), maxProbes)]
		offsets = offsets[len(now):]
		part := joinAll(len(now), next)
		for _, at := range now {
			a.Read(ctx, block.ChunkAt(at), block.IndexAt(at), 1, func(got []payload.Piece, err error) {
				for _, g := range got {
					if g.Buf != nil {
						g.Buf.Release()
					}
				}
				part(err)
			})
		}
	}
	next(nil)
}

// StartCheckSnapshot finds out whether a snapshot can be read, and calls done on the loop. It asks each group of
// the snapshot and of its ancestors (meta.Ancestors), and reads where the object store is said to have lost data.
// The error has kind NotFound if a group has dropped a generation, as after a restore of etcd, and kind Corrupt if
// data is lost. Groups that cannot answer are waited for until ctx ends.
func (c *Client) StartCheckSnapshot(ctx context.Context, v meta.VolumeMeta, s meta.Snapshot,
	ancestors []meta.VolumeMeta, lost []Range, done func(error)) {
	views := []*Attachment{c.OpenSnapshot(v, s, ancestors...)}
	for i, of := range ancestors {
		views = append(views, c.OpenSnapshot(of, views[i].vol.Parent.View(), ancestors[i+1:]...))
	}
	end := func(err error) {
		for _, view := range views {
			view.Close(func(error) {})
		}
		done(err)
	}
	spans := 0
	for _, view := range views {
		spans += meta.SpansFor(view.bound)
	}
	part := joinAll(spans, func(err error) {
		if err != nil {
			end(err)
			return
		}
		views[0].probe(ctx, []Range{{0, s.SizeBytes}}, lost, end)
	})
	for _, view := range views {
		for span := range meta.SpansFor(view.bound) {
			// The first chunks of a span are in all its groups.
			from := block.Chunk(span) * block.ChunksPerSpan
			view.mapSince(ctx, 0, from, min(from+meta.MaxWidth, block.ChunkAt(view.bound-1)+1),
				func(_ []block.Extent, err error) { part(err) })
		}
	}
}
