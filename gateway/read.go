package gateway

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// readOp is one read in the core. It claims no blocks. If a write to the same blocks is in flight, it
// may return the old or the new content of each.
type readOp struct {
	v      *Volume
	ctx    context.Context
	off    int64
	n      int
	parts  []readPart
	one    [1]readPart
	left   int
	err    error
	finish func() // called once, on the loop; err is set
}

// readPart is the answer to one call of readBlocks.
type readPart struct {
	read   *readOp
	pieces []payload.Piece
	two    [2]payload.Piece
	done   func([]payload.Piece, error) // part.answered, bound once
}

func (r *readOp) prepare(ctx context.Context, off int64, n int) {
	r.ctx, r.off, r.n = ctx, off, n
	parts := int((off+int64(n)-1)/MaxPieceBytes - off/MaxPieceBytes + 1)
	r.parts = r.one[:]
	if parts > 1 {
		r.parts = make([]readPart, parts)
	}
	for i := range r.parts {
		if p := &r.parts[i]; p.read == nil {
			p.read = r
			p.done = p.onResponse
		}
	}
}

func (r *readOp) reset() {
	r.ctx, r.parts, r.left, r.err, r.finish = nil, nil, 0, nil, nil
}

func (r *readOp) start() {
	if err := r.v.refusal(r.off, int64(r.n), false); err != nil {
		r.err = err
		r.finish()
		return
	}
	end := r.off + int64(r.n)
	from := r.off
	r.left = len(r.parts)
	for i := range r.parts {
		to := min((from/MaxPieceBytes+1)*MaxPieceBytes, end)
		r.v.readBlocks(r.ctx, spanOf(from, to-from), r.parts[i].done)
		from = to
	}
}

func (p *readPart) onResponse(pieces []payload.Piece, err error) {
	r := p.read
	r.err = first(r.err, err)
	p.pieces = append(p.two[:0], pieces...)
	r.left--
	if r.left == 0 {
		r.finish()
	}
}

// copyTo copies the result to dst, which has r.n bytes, unless there was an error. It releases the
// buffers. It may be called off the loop.
func (r *readOp) copyTo(dst []byte) {
	skip := int(r.off & (block.Size - 1))
	for i := range r.parts {
		part := &r.parts[i]
		for j := range part.pieces {
			g := &part.pieces[j]
			if r.err == nil {
				n := min(max(0, g.Bytes-skip), len(dst))
				if g.Buf != nil {
					copy(dst[:n], g.Data()[min(skip, g.Bytes):])
				} else {
					clear(dst[:n])
				}
				dst = dst[n:]
				skip = max(0, skip-g.Bytes)
			}
			if g.Buf != nil {
				g.Buf.Release()
			}
			*g = payload.Piece{}
		}
		part.pieces = nil
	}
}

// drop releases the buffers.
func (r *readOp) drop() {
	r.err = first(r.err, block.Canceled)
	r.copyTo(nil)
}

// The first call to Backend.Map asks for few chunks. As long as the answers have few extents, the
// next calls ask for more chunks. So a hole of 16 TiB takes only a few calls, and a full volume
// never causes long answers that are thrown away.
const (
	firstMapChunks   = 1024
	growMapWindow    = 16
	shortMapResponse = 64
)

// mapOp is one request for extents in the core.
type mapOp struct {
	v       *Volume
	ctx     context.Context
	off     int64
	left    int64
	max     int
	window  int64 // in chunks
	extents []block.Extent
	err     error
	finish  func() // called once, on the loop; extents or err are set
}

func (m *mapOp) start() {
	if m.window == 0 {
		m.window = firstMapChunks
	}
	m.err = m.v.refusal(m.off, m.left, false)
	if m.err != nil {
		m.finish()
		return
	}
	from := block.ChunkAt(m.off)
	last := int64(block.ChunkAt(m.off + m.left - 1))
	to := block.Chunk(min(last+1, int64(from)+m.window))
	m.v.backend.Map(m.ctx, from, to, func(got []block.Extent, err error) {
		if err != nil {
			m.err = err
			m.finish()
			return
		}
		m.take(got, block.Offset(from, 0))
		if m.left == 0 || len(m.extents) >= m.max {
			m.finish()
			return
		}
		if len(got) < shortMapResponse {
			m.window *= growMapWindow
		}
		m.start()
	})
}

// take adds the extents from offset m.off on. got begins at offset at, which is at most m.off. Once there are
// m.max extents, take still extends the last one, until the state changes or got ends.
func (m *mapOp) take(got []block.Extent, at int64) {
	for _, e := range got {
		end := at + e.Bytes
		n := min(end-m.off, m.left)
		at = end
		if n <= 0 {
			continue
		}
		if k := len(m.extents); k > 0 && m.extents[k-1].State == e.State {
			m.extents[k-1].Bytes += n
		} else if k == m.max {
			return
		} else {
			m.extents = append(m.extents, block.Extent{Bytes: n, State: e.State})
		}
		m.off += n
		m.left -= n
	}
}
