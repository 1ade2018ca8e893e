package cluster

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// mapJob combines the answers of the groups that hold a range of chunks in one span.
type mapJob struct {
	from, to block.Chunk
	runs     []wire.Run
	left     int
	err      error
	done     func([]block.Extent, error)
}

// Map returns the states of the bytes in chunks [from, to), beginning at the start of the first chunk. The
// result may cover only a prefix of the range, and never extends beyond the span of the first chunk.
func (a *Attachment) Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	if a.parent.covers(block.Offset(from, 0)) {
		done = a.parent.mapBelow(ctx, from, done)
	}
	a.mapSince(ctx, 0, from, to, done)
}

// Changes is like Map, but reports the changes since an older snapshot. Hole means unchanged, and Data means
// written since. Zero means zeroed since, or beyond the end of the older snapshot. The receiver must be a
// view of a snapshot, or an attachment without changes in flight. It fails with NotFound if a snapshot was removed.
// Generation 0 stands for the parent of a clone.
func (a *Attachment) Changes(ctx context.Context, since meta.Snapshot, from, to block.Chunk,
	done func([]block.Extent, error)) {
	answered := func(got []block.Extent, err error) {
		if errors.Is(err, errSinceGone) {
			err = GoneSince(a.vol.Name + "@" + since.Name)
		}
		done(grown(got, block.Offset(from, 0), since.SizeBytes), err)
	}
	// If only the older snapshot shows a backup in its holes, any hole of both may have been trimmed since (S16).
	untied := a.vol.Source.NeededBy(since.Generation) && !a.parent.covers(0)
	if since.Generation == 0 || !untied && !a.parent.covers(block.Offset(from, 0)) {
		a.mapSince(ctx, since.Generation, from, to, answered)
		return
	}
	// In a clone, a hole shows the parent's data, so zeroing a hole is a change. The groups do not report
	// such changes, so compare the current map with the older snapshot's map.
	var changes, was, now []block.Extent
	part := joinAll(3, func(err error) {
		if err != nil {
			answered(nil, err)
			return
		}
		hidden := overlay(now, was, func(now, was block.ExtentState) block.ExtentState {
			if now == block.Zero && was == block.Hole || untied && now == block.Hole && was == block.Hole {
				return block.Zero
			}
			return block.Hole
		})
		answered(overlay(changes, hidden, onTop), nil)
	})
	into := func(to *[]block.Extent) func([]block.Extent, error) {
		return func(got []block.Extent, err error) {
			*to = got
			part(err)
		}
	}
	older := a.client.OpenSnapshot(a.vol, since, a.ancestors()...)
	a.mapSince(ctx, since.Generation, from, to, into(&changes))
	a.mapSince(ctx, 0, from, to, into(&now))
	older.mapSince(ctx, 0, from, to, into(&was))
}

// grown accounts for a volume that has grown since the older snapshot, whose size is end. It returns a copy of
// changes in which every hole at or beyond that offset is turned into zeros. The parameter at is the offset of
// the first extent in changes.
func grown(changes []block.Extent, at, end int64) (out []block.Extent) {
	for _, e := range changes {
		if same := min(e.Bytes, max(0, end-at)); e.State == block.Hole && same < e.Bytes {
			if same > 0 {
				out = append(out, block.Extent{Bytes: same, State: block.Hole})
			}
			out = append(out, block.Extent{Bytes: e.Bytes - same, State: block.Zero})
		} else {
			out = append(out, e)
		}
		at += e.Bytes
	}
	return out
}

var errSinceGone = errors.New("the older snapshot was removed")

// GoneSince returns the error for a request for changes since a snapshot that no longer exists.
func GoneSince(name string) error {
	return block.Errorf(block.NotFound, "%.200s is gone, so what changed since is unknown: make a full backup", name)
}

func (a *Attachment) mapSince(ctx context.Context, since block.Generation, from, to block.Chunk,
	done func([]block.Extent, error)) {
	to = min(to, (block.Chunk(from.Span())+1)*block.ChunksPerSpan)
	_, err := a.readable(from)
	if err != nil {
		a.client.loop.Post(func() { done(nil, err) })
		return
	}
	streams := a.holders(from, to)
	j := &mapJob{from: from, to: to, left: len(streams), done: done}
	for _, s := range streams {
		q := a.client.newQuery(ctx, s)
		q.responded = j.onResponse
		q.req.Kind, q.req.Chunk, q.req.ToChunk = wire.ReqMap, from, to
		q.req.Since = since
		q.send()
	}
}

func (j *mapJob) onResponse(resp *wire.Response, err error) {
	j.left--
	switch {
	case err != nil:
		j.err = err
	case resp.Covered <= j.from && j.err == nil:
		j.err = block.Errorf(block.Internal, "group %d mapped nothing of the chunks %d to %d", resp.Group, j.from, j.to)
	default:
		j.to = min(j.to, resp.Covered)
		j.runs = append(j.runs, resp.Runs...)
	}
	if j.left > 0 {
		return
	}
	if j.err != nil {
		j.done(nil, j.err)
		return
	}
	j.done(j.extents(), nil)
}

// extents returns the runs of all groups in order, with holes between them.
func (j *mapJob) extents() []block.Extent {
	slices.SortFunc(j.runs, func(a, b wire.Run) int {
		return cmp.Or(cmp.Compare(a.Chunk, b.Chunk), cmp.Compare(a.Block, b.Block))
	})
	var out []block.Extent
	at := block.Offset(j.from, 0)
	add := func(end int64, state block.ExtentState) {
		if n := len(out); n > 0 && out[n-1].State == state {
			out[n-1].Bytes += end - at
		} else {
			out = append(out, block.Extent{Bytes: end - at, State: state})
		}
		at = end
	}
	for _, r := range j.runs {
		start := block.Offset(r.Chunk, r.Block)
		if r.Chunk >= j.to || start < at {
			continue
		}
		if start > at {
			add(start, block.Hole)
		}
		add(start+int64(r.Count)*block.Size, r.State)
	}
	if end := block.Offset(j.to, 0); at < end {
		add(end, block.Hole)
	}
	return out
}
