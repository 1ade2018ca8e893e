package gateway

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// rewriteOp reads blocks and writes their data back, while it holds a claim on them.
type rewriteOp struct {
	v    *Volume
	ctx  context.Context
	mark blockClaim
	// zeros says that blocks without data are written too.
	zeros bool
	left  int
	err   error
	done  func(error)
}

// RewriteAsync reads [off, off+n) and writes the same data back, so that a clone no longer needs its
// parent for that range. Blocks that read as zeros stay as they are. The range must not cross a
// multiple of MaxPieceBytes. Call it on the loop; done is called there too.
func (v *Volume) RewriteAsync(ctx context.Context, off, n int64, done func(error)) {
	(&rewriteOp{v: v, ctx: ctx, done: done}).start(off, n)
}

// FillAsync is like RewriteAsync, but leaves no hole in the range: it zeroes the blocks without data.
func (v *Volume) FillAsync(ctx context.Context, off, n int64, done func(error)) {
	(&rewriteOp{v: v, ctx: ctx, zeros: true, done: done}).start(off, n)
}

func (r *rewriteOp) start(off, n int64) {
	v := r.v
	if !v.ready(r.ctx, off, n, true, r.done) {
		return
	}
	r.mark.blockRange, r.mark.granted = spanOf(off, n), r.read
	v.claim(&r.mark)
}

func (r *rewriteOp) read() {
	r.v.readBlocks(r.ctx, r.mark.blockRange, func(got []payload.Piece, err error) {
		r.left, r.err = 1, err // the extra count keeps r from ending before all writes have begun
		at := int64(r.mark.from) * block.Size
		for _, g := range got {
			if g.Buf != nil {
				r.write(at, payload.Copy(g.Data()))
				g.Buf.Release()
			} else if r.zeros {
				r.left++
				r.v.sending(&r.mark, spanOf(at, int64(g.Bytes)))
				r.v.backend.Zero(block.ChunkAt(at), block.IndexAt(at), g.Bytes/block.Size, r.ended)
			}
			at += int64(g.Bytes)
		}
		r.ended(nil)
	})
}

func (r *rewriteOp) write(at int64, p *payload.Buf) {
	r.left++
	r.v.sending(&r.mark, spanOf(at, int64(p.Len())))
	r.v.backend.Write(r.ctx, block.ChunkAt(at), block.IndexAt(at), p, block.AppendCRCs(nil, p.Bytes()), r.ended)
}

func (r *rewriteOp) ended(err error) {
	r.err = first(r.err, err)
	if r.left--; r.left == 0 {
		r.v.marks.release(&r.mark)
		r.done(r.err)
	}
}
