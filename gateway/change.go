package gateway

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// pieceKind is the method of the Backend that a piece calls.
type pieceKind uint8

const (
	pieceWrite pieceKind = iota
	pieceZero
	pieceMark
)

// changePiece is the part of a change that is one call to the Backend.
type changePiece struct {
	change *changeOp
	kind   pieceKind
	chunk  block.Chunk
	to     block.Chunk // end of the range, for pieceMark
	at     block.Index
	count  int
	buf    *payload.Buf // for pieceWrite
	crcs   []uint32
	done   func(error) // p.answered, bound once
}

func (p *changePiece) blocks() blockRange {
	from := uint64(p.chunk) * block.BlocksPerChunk
	if p.kind == pieceMark {
		return blockRange{from, uint64(p.to) * block.BlocksPerChunk}
	}
	from += uint64(p.at)
	return blockRange{from, from + uint64(p.count)}
}

// partialBlock is a partly covered block: the change writes only its bytes [lo, hi). The other bytes are read
// first, while the change has its blocks claimed.
type partialBlock struct {
	piece  int // index in changeOp.pieces
	at     int // offset of the block in the piece's buffer
	lo, hi int
	// drop is true if the change writes zeros here. The write of this block is then skipped if the block already
	// reads as zeros.
	drop bool
}

// changeOp is one write, trim or write of zeroes. It is prepared off the loop. Once start is called, only the
// loop uses it.
//
//	start -> claim the blocks -> read edges -> send all pieces -> all answered -> release, finish
//
// Its blocks stay claimed until every piece has a definite answer, even if nobody waits any more
// (W4).
type changeOp struct {
	v      *Volume
	ctx    context.Context // the caller's
	off, n int64
	mark   blockClaim
	pieces []changePiece
	one    [1]changePiece // backs pieces if there is only one
	oneCRC [1]uint32
	edges  [2]partialBlock
	nEdges int
	left   int
	size   int64 // size of the device when the change was prepared
	zeros  bool  // a trim or a write of zeroes
	merged bool  // part of the merger's current batch
	held   bool  // its claim was granted
	err    error
	finish func() // called once, on the loop; err is set

	coalesced []*changeOp // later writes whose bytes it sends too
	written   bool        // an earlier write has stored its bytes
}

// init sets the fields that stay the same when a change is reused.
func (c *changeOp) init(v *Volume) {
	c.v = v
	c.mark.granted, c.mark.change = c.granted, c
	c.one[0].bind(c)
}

// reset makes a finished change ready for reuse.
func (c *changeOp) reset() {
	c.ctx, c.pieces, c.nEdges, c.left, c.held, c.err, c.finish = nil, nil, 0, 0, false, nil, nil
	c.written = false
}

func (p *changePiece) bind(c *changeOp) {
	p.change = c
	p.done = p.onResponse
}

// addPiece returns a new piece of a change that will have at most total pieces.
func (c *changeOp) addPiece(total int) *changePiece {
	if total == 1 {
		c.pieces = c.one[:1]
		p := &c.one[0]
		p.kind, p.buf, p.crcs = pieceWrite, nil, nil
		return p
	}
	if c.pieces == nil {
		c.pieces = make([]changePiece, 0, total) // must never grow, since there are pointers to the pieces
	}
	c.pieces = append(c.pieces, changePiece{})
	p := &c.pieces[len(c.pieces)-1]
	p.bind(c)
	return p
}

// prepareWrite copies p, computes its checksums, and finds the pieces and edges of a write of p at
// off. size is the size of the device in bytes.
func (c *changeOp) prepareWrite(p []byte, off, size int64) {
	c.setRange(off, int64(len(p)), size)
	c.zeros = false
	first, last := off/MaxPieceBytes, (off+int64(len(p))-1)/MaxPieceBytes
	for i := first; i <= last; i++ {
		lo, hi := max(off, i*MaxPieceBytes), min(off+int64(len(p)), (i+1)*MaxPieceBytes)
		c.addData(lo, hi, p[lo-off:hi-off], size, int(last-first+1))
	}
}

// prepareBuf is like prepareWrite, but takes a buffer. If b holds whole blocks within one piece, the
// change keeps b instead of a copy.
func (c *changeOp) prepareBuf(b *payload.Buf, off, size int64) {
	n := int64(b.Len())
	if (off|n)&(block.Size-1) != 0 || off/MaxPieceBytes != (off+n-1)/MaxPieceBytes {
		c.prepareWrite(b.Bytes(), off, size)
		return
	}
	c.setRange(off, n, size)
	c.zeros = false
	p := c.addPiece(1)
	p.chunk, p.at, p.count, p.buf = block.ChunkAt(off), block.IndexAt(off), int(n/block.Size), b.Retain()
	c.sum(p)
}

// setRange sets the bytes that the change covers.
func (c *changeOp) setRange(off, n, size int64) {
	c.off, c.n, c.size = off, n, size
	c.mark.blockRange = spanOf(off, n)
}

// addData adds a piece that writes data at [lo, hi), with its edges. If data is nil, it writes
// zeros. The bytes between the end of the device and the end of its last block are always zeros.
func (c *changeOp) addData(lo, hi int64, data []byte, size int64, total int) {
	start, end := lo&^(block.Size-1), (hi+block.Size-1)&^(block.Size-1)
	p := c.addPiece(total)
	p.chunk, p.at, p.count = block.ChunkAt(start), block.IndexAt(start), int((end-start)/block.Size)
	p.buf = payload.ForSending(int(end - start))
	b := p.buf.Bytes()
	if data != nil {
		copy(b[lo-start:], data)
	} else {
		clear(b)
	}
	head, tail := int(lo-start), int(end-hi)
	if hi == size {
		clear(b[len(b)-tail:])
		tail = 0
	}
	clear(b[:head])
	clear(b[len(b)-tail:])
	index := len(c.pieces) - 1
	if head > 0 {
		c.addEdge(partialBlock{piece: index, at: 0, lo: head, hi: min(block.Size, len(b)-tail), drop: data == nil})
	}
	if tail > 0 && (head == 0 || p.count > 1) {
		c.addEdge(partialBlock{piece: index, at: len(b) - block.Size, lo: 0, hi: block.Size - tail, drop: data == nil})
	}
	c.sum(p)
}

// sum computes the checksums of p's blocks.
func (c *changeOp) sum(p *changePiece) {
	crcs := c.oneCRC[:0]
	if p != &c.one[0] || p.count > 1 {
		crcs = make([]uint32, 0, p.count)
	}
	p.crcs = block.AppendCRCs(crcs, p.buf.Bytes())
}

// repad corrects the last block if the device has grown since the change was prepared. The bytes
// between the old end and the end of its block may then hold data, so they must be read first.
func (c *changeOp) repad(size int64) {
	end := c.off + c.n
	rest := int(end & (block.Size - 1))
	if size == c.size || end != c.size || rest == 0 {
		return
	}
	last := len(c.pieces) - 1
	p := &c.pieces[last]
	if p.kind != pieceWrite {
		if p.kind == pieceMark {
			p.to--
			c.addZero(block.Offset(p.to, 0), end-int64(rest))
		} else {
			p.count--
		}
		c.addData(end-int64(rest), end, nil, size, maxZeroPieces)
		return
	}
	e := partialBlock{piece: last, at: (p.count - 1) * block.Size, hi: rest, drop: c.zeros}
	for i := range c.edges[:c.nEdges] {
		if have := &c.edges[i]; have.piece == last && have.at == e.at {
			have.hi = rest
			return
		}
	}
	c.addEdge(e)
}

func (c *changeOp) addEdge(e partialBlock) {
	c.edges[c.nEdges] = e
	c.nEdges++
}

// maxZeroPieces is the largest number of pieces in a range of zeros: two partial blocks, two
// partial chunks, and the whole chunks in between.
const maxZeroPieces = 5

// prepareZero finds the pieces and edges that make [off, off+n) zero. It writes partial blocks,
// zeroes whole blocks, and marks whole chunks.
func (c *changeOp) prepareZero(off, n, size int64) {
	c.setRange(off, n, size)
	c.zeros = true
	end := off + n
	from, to := (off+block.Size-1)&^(block.Size-1), end&^(block.Size-1)
	if end == size {
		to = (end + block.Size - 1) &^ (block.Size - 1)
	}
	if from > to { // the range lies within one block
		c.addData(off, end, nil, size, 1)
		return
	}
	if off < from {
		c.addData(off, from, nil, size, maxZeroPieces)
	}
	if to < end {
		c.addData(to, end, nil, size, maxZeroPieces)
	}
	firstWhole, lastWhole := (from+block.ChunkBytes-1)/block.ChunkBytes, to/block.ChunkBytes
	if firstWhole >= lastWhole {
		for from < to {
			next := min(to, (from/block.ChunkBytes+1)*block.ChunkBytes)
			c.addZero(from, next)
			from = next
		}
		return
	}
	c.addZero(from, firstWhole*block.ChunkBytes)
	p := c.addPiece(maxZeroPieces)
	p.kind, p.chunk, p.to = pieceMark, block.Chunk(firstWhole), block.Chunk(lastWhole)
	c.addZero(lastWhole*block.ChunkBytes, to)
}

// addZero adds a piece for the whole blocks [from, to) of one chunk, unless the range is empty.
func (c *changeOp) addZero(from, to int64) {
	if from == to {
		return
	}
	p := c.addPiece(maxZeroPieces)
	p.kind, p.chunk, p.at, p.count = pieceZero, block.ChunkAt(from), block.IndexAt(from), int((to-from)/block.Size)
}

// start checks the change, and then requests its claim or hands it to the merger. It runs on the loop.
func (c *changeOp) start() {
	if err := c.check(); err != nil {
		c.fail(err)
		return
	}
	if c.zeros && c.n >= mergeBytes {
		c.v.merger.admit(c)
		return
	}
	c.v.merger.startOverlapping(c.mark.blockRange)
	c.v.claim(&c.mark)
}

// check returns why c must not go on, or nil. It is repeated after every wait, since the volume may
// have shrunk, its attachment may have ended, or the caller may have given up.
func (c *changeOp) check() error { return c.v.check(c.ctx, c.off, c.n, true) }

// granted continues the change once its blocks are claimed.
func (c *changeOp) granted() {
	c.held = true
	if c.written {
		c.release()
		return
	}
	if c.err = c.check(); c.err != nil {
		c.release()
		return
	}
	c.repad(c.v.geom.Load().SizeBytes)
	if c.nEdges == 0 {
		c.send()
		return
	}
	c.left = c.nEdges
	c.v.stats.edges.Add(uint64(c.nEdges))
	for i := range c.edges[:c.nEdges] {
		c.readEdge(&c.edges[i])
	}
}

func (c *changeOp) readEdge(e *partialBlock) {
	p := &c.pieces[e.piece]
	b := p.blocks().from + uint64(e.at/block.Size)
	c.v.readBlocks(c.ctx, blockRange{b, b + 1}, func(got []payload.Piece, err error) {
		c.left--
		if err != nil {
			c.err = first(c.err, err)
		} else {
			c.fill(p, e, got)
		}
		switch {
		case c.left > 0:
		case c.err != nil:
			c.release()
		default:
			c.coalesce()
			c.send()
		}
	})
}

// fill copies the old bytes around the new ones.
func (c *changeOp) fill(p *changePiece, e *partialBlock, got []payload.Piece) {
	for _, g := range got {
		if g.Buf == nil {
			continue
		}
		e.drop = false
		b := p.buf.Bytes()[e.at:][:block.Size]
		old := g.Data()
		copy(b[:e.lo], old[:e.lo])
		copy(b[e.hi:], old[e.hi:])
		p.crcs[e.at/block.Size] = block.CRC(b)
		g.Buf.Release()
	}
}

// send sends all pieces at once, so that different groups work in parallel.
func (c *changeOp) send() {
	for _, e := range c.edges[:c.nEdges] {
		if e.drop {
			// The block reads as zeros already.
			c.pieces[e.piece].buf.Release()
			c.pieces[e.piece].buf = nil
		}
	}
	c.left = 1 // keeps the change from ending before all pieces are sent
	for i := range c.pieces {
		p := &c.pieces[i]
		s := p.blocks()
		if s.from == s.to || p.kind == pieceWrite && p.buf == nil {
			continue
		}
		c.left++
		c.v.sending(&c.mark, s)
		switch p.kind {
		case pieceWrite:
			buf := p.buf
			p.buf = nil
			c.v.backend.Write(c.ctx, p.chunk, p.at, buf, p.crcs, p.done)
		case pieceZero:
			c.v.backend.Zero(p.chunk, p.at, p.count, p.done)
		case pieceMark:
			c.v.backend.Mark(p.chunk, p.to, p.done)
		}
	}
	c.pieceDone()
}

func (p *changePiece) onResponse(err error) {
	p.change.err = first(p.change.err, err)
	p.change.pieceDone()
}

func (c *changeOp) pieceDone() {
	c.left--
	if c.left == 0 {
		c.release()
	}
}

// release ends a change whose blocks are claimed.
func (c *changeOp) release() {
	c.endCoalesced()
	c.v.marks.release(&c.mark)
	c.end()
}

// fail ends a change that has not claimed its blocks.
func (c *changeOp) fail(err error) {
	c.err = err
	c.end()
}

func (c *changeOp) end() {
	c.shed()
	merged, v := c.merged, c.v
	c.merged = false
	c.finish() // the caller of finish may reuse c from here on
	if merged {
		v.merger.done()
	}
}

// shed releases the buffers that were not sent.
func (c *changeOp) shed() {
	for i := range c.pieces {
		if c.pieces[i].buf != nil {
			c.pieces[i].buf.Release()
			c.pieces[i].buf = nil
		}
	}
}

func first(a, b error) error {
	if a != nil {
		return a
	}
	return b
}

func canceled(ctx context.Context) error {
	return block.Wrap(block.Canceled, context.Cause(ctx), "the caller gave up")
}
