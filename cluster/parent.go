package cluster

import (
	"context"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// ParentView is a view of a clone's parent. Its methods are those of gateway.Backend.
type ParentView interface {
	Watch(changed func(), ended func(error))
	Read(ctx context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error))
	Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error))
	Close(done func(error))
}

// cloneParent is the snapshot that a clone shows where nothing was written to the clone.
//
// The clone's groups know nothing of the parent. They answer with holes, which are filled here. So a
// range that hides the parent's data must never become a hole again (S12): see Attachment.Mark. The
// parent never changes, so the clone and the parent need not be read at the same instant.
type cloneParent struct {
	of   *Attachment // the clone
	view ParentView
	end  int64 // the parent's size, rounded up to whole blocks; holes beyond it read as zeros
	// ancestors lists the clone's ancestors.
	ancestors []meta.VolumeMeta
	// over is set once the clone has been flattened. Reads that began earlier may still need the view.
	over bool
	// copied is an offset below which this attachment has found nothing that is inherited.
	copied int64
}

func newParent(a *Attachment, p meta.ParentMeta, ancestors []meta.VolumeMeta) *cloneParent {
	if len(ancestors) == 0 {
		panic("cluster: a clone is opened without its parent, and would show zeros instead")
	}
	return &cloneParent{of: a, view: a.client.OpenSnapshot(ancestors[0], p.View(), ancestors[1:]...),
		end: (p.SizeBytes + block.Size - 1) &^ (block.Size - 1), ancestors: ancestors}
}

// OverParent wraps the view of a clone's parent, for example in a cache. Call it before Watch.
func (a *Attachment) OverParent(over func(*Attachment) ParentView) {
	if a.parent == nil {
		return
	}
	if snapshot, is := a.parent.view.(*Attachment); is { // a backup has its own cache
		a.parent.view = over(snapshot)
	}
}

// ancestors returns what Client.OpenSnapshot needs for a snapshot of the same volume.
func (a *Attachment) ancestors() []meta.VolumeMeta {
	if a.parent == nil {
		return nil
	}
	return a.parent.ancestors
}

// because chooses the error to report. If err is not nil and the attachment has ended, it returns the reason
// why the attachment ended. Otherwise it returns err. Ending an attachment also ends its view of the parent,
// and the view's error would be misleading.
func (a *Attachment) because(err error) error {
	if err != nil && a.over != nil {
		return a.over
	}
	return err
}

// covers reports whether holes at or after offset off may show the parent's data.
func (p *cloneParent) covers(off int64) bool { return p != nil && !p.over && off < p.end }

// parentRead is the state of a read of a clone while the holes in its answer are being read from the parent.
type parentRead struct {
	of    *Attachment
	parts [][]payload.Piece
	left  int
	err   error
	done  func([]payload.Piece, error)
}

// fill returns the callback for a read of the clone at off. The callback fills the holes in the answer
// from the parent, and then calls done.
func (p *cloneParent) fill(ctx context.Context, off int64,
	done func([]payload.Piece, error)) func([]payload.Piece, error) {
	return func(got []payload.Piece, err error) {
		if err != nil || !slices.ContainsFunc(got, func(g payload.Piece) bool { return g.Hole }) {
			done(got, err)
			return
		}
		// the extra count keeps f from ending before all reads have begun
		f := &parentRead{of: p.of, left: 1, done: done}
		at := off
		for _, g := range got {
			n := int(min(int64(g.Bytes), p.end-at))
			if !g.Hole || n <= 0 {
				f.parts = append(f.parts, []payload.Piece{g})
				at += int64(g.Bytes)
				continue
			}
			part := len(f.parts)
			f.parts = append(f.parts, nil)
			if n < g.Bytes {
				f.parts = append(f.parts, []payload.Piece{{Bytes: g.Bytes - n}})
			}
			f.left++
			p.view.Read(ctx, block.ChunkAt(at), block.IndexAt(at), n/block.Size,
				func(below []payload.Piece, err error) {
					f.parts[part] = slices.Clone(below)
					f.ended(err)
				})
			at += int64(g.Bytes)
		}
		f.ended(nil)
	}
}

func (f *parentRead) ended(err error) {
	if f.err == nil {
		f.err = err
	}
	if f.left--; f.left > 0 {
		return
	}
	all := slices.Concat(f.parts...)
	if f.err == nil {
		f.done(all, nil)
		return
	}
	for _, g := range all {
		if g.Buf != nil {
			g.Buf.Release()
		}
	}
	f.done(nil, f.of.because(f.err))
}

// mapBelow returns the callback for a map of the clone that starts at chunk from. The callback replaces
// holes with the parent's states, and then calls done.
func (p *cloneParent) mapBelow(ctx context.Context, from block.Chunk,
	done func([]block.Extent, error)) func([]block.Extent, error) {
	return func(own []block.Extent, err error) {
		if err != nil || !slices.ContainsFunc(own, func(e block.Extent) bool { return e.State == block.Hole }) {
			done(own, err)
			return
		}
		to := min(from+block.Chunk(length(own)/block.ChunkBytes), p.chunks())
		p.view.Map(ctx, from, to, func(parents []block.Extent, err error) {
			if err != nil {
				done(nil, p.of.because(err))
				return
			}
			if n := length(parents); from+block.Chunk(n/block.ChunkBytes) >= p.chunks() {
				parents = append(slices.Clone(parents), block.Extent{Bytes: max(0, length(own)-n), State: block.Hole})
			}
			done(overlay(own, parents, onTop), nil)
		})
	}
}

// chunks returns the number of chunks that may hold data of the parent.
func (p *cloneParent) chunks() block.Chunk { return block.ChunkAt(p.end-1) + 1 }

func length(all []block.Extent) (n int64) {
	for _, e := range all {
		n += e.Bytes
	}
	return n
}

// onTop returns the state of the clone, or that of its parent where the clone has a hole.
func onTop(own, parents block.ExtentState) block.ExtentState {
	if own == block.Hole {
		return parents
	}
	return own
}

// overlay combines the states of two lists that begin at the same offset. The result is as long as the
// shorter list.
func overlay(a, b []block.Extent, state func(a, b block.ExtentState) block.ExtentState) (out []block.Extent) {
	var usedA, usedB int64 // bytes of a[0] and b[0] that are done
	for len(a) > 0 && len(b) > 0 {
		n, is := min(a[0].Bytes-usedA, b[0].Bytes-usedB), state(a[0].State, b[0].State)
		if k := len(out); k > 0 && out[k-1].State == is {
			out[k-1].Bytes += n
		} else if n > 0 {
			out = append(out, block.Extent{Bytes: n, State: is})
		}
		if usedA += n; usedA == a[0].Bytes {
			a, usedA = a[1:], 0
		}
		if usedB += n; usedB == b[0].Bytes {
			b, usedB = b[1:], 0
		}
	}
	return out
}

// maxHiding bounds how many chunks, or ranges of chunks, one call of Attachment.hide zeroes concurrently.
const maxHiding = 32

// parentMaskOp is the state of a change that zeroes whole chunks of a clone, in a range where the
// parent may have data.
//
// Range markers are temporary: the reaper removes them together with the blocks they hid, and leaves a
// hole. So each chunk in which the parent has data gets zero extents, which stay until they are
// overwritten. Where the parent has no data, a hole reads as zeros too, so range markers are enough.
type parentMaskOp struct {
	a      *Attachment
	at, to block.Chunk // still to be zeroed
	// known holds the parent's extents, starting at chunk h.at and ending at a chunk boundary.
	known []block.Extent
	left  int // chunks and ranges in flight
	err   error
	done  func(error)
}

func (a *Attachment) hide(from, to block.Chunk, done func(error)) {
	h := &parentMaskOp{a: a, at: from, to: to, done: done}
	h.next()
}

// next continues the change. It is called when nothing is in flight.
func (h *parentMaskOp) next() {
	p := h.a.parent
	switch {
	case h.err != nil || h.at == h.to:
		h.done(h.a.because(h.err))
	case h.at >= p.chunks():
		h.a.mark(h.at, h.to, h.a.bound, h.done)
	case len(h.known) == 0:
		p.view.Map(h.a.client.ctx, h.at, min(h.to, p.chunks()), func(got []block.Extent, err error) {
			h.known, h.err = slices.Clone(got), err
			h.next()
		})
	default:
		h.send()
	}
}

// send zeroes the next chunks whose states are known.
func (h *parentMaskOp) send() {
	h.left = 1 // the extra count keeps h.ended from calling h.next before all commands are sent
	for n := 0; n < maxHiding && len(h.known) > 0; n++ {
		from := h.at
		if whole := block.Chunk(h.known[0].Bytes / block.ChunkBytes); h.known[0].State != block.Data && whole > 0 {
			h.skip(whole)
			h.left++
			h.a.mark(from, h.at, h.a.bound, h.ended)
			continue
		}
		data := h.skip(1)
		h.left++
		if data {
			h.a.zero(from, 0, block.BlocksPerChunk, h.a.bound, h.ended)
		} else {
			h.a.mark(from, h.at, h.a.bound, h.ended)
		}
	}
	h.ended(nil)
}

// skip advances h.at by the given number of chunks, and removes their extents from h.known. It reports whether
// the parent has data in any of these chunks.
func (h *parentMaskOp) skip(chunks block.Chunk) (data bool) {
	h.at += chunks
	for left := int64(chunks) * block.ChunkBytes; left > 0; {
		e := &h.known[0]
		data = data || e.State == block.Data
		n := min(left, e.Bytes)
		left -= n
		if e.Bytes -= n; e.Bytes == 0 {
			h.known = h.known[1:]
		}
	}
	return data
}

func (h *parentMaskOp) ended(err error) {
	if h.err == nil {
		h.err = err
	}
	if h.left--; h.left == 0 {
		h.next()
	}
}
