package nbd

import (
	"bytes"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/wire"
)

// request is a request on its way from the goroutine that read it, through the workers that run its
// pieces, to the writer of its reply. The last piece to end sends the reply.
type request struct {
	s *session
	wire.Request
	pieces  []requestPiece
	planned int
	pending atomic.Int32
	// chunked is set for a read that sends each piece as a separate reply chunk.
	chunked bool

	mu        sync.Mutex
	err       error
	abandoned bool
	contexts  []metaContext // for BLOCK_STATUS
	statuses  []contextStatus

	head []byte
	data bool
	// charge covers the memory of a large reply that is not held in buffers, such as a block status.
	charge budgetCharge
}

// requestPiece is the part of a request that is one call of the Backend.
type requestPiece struct {
	req *request
	off int64
	n   int
	// buf is nil for commands without payload.
	buf  *payloadBuffer
	head []byte
	// arrived is when the piece may have reached the socket. It is zero unless the Backend is limited.
	arrived time.Time
	// change is the number that exportWriter.begin has given to a piece of a change.
	change uint64
}

var requests = sync.Pool{New: func() any { return new(request) }}

// newRequest returns a request for r with room for n pieces.
func newRequest(s *session, r wire.Request, n int) *request {
	q := requests.Get().(*request)
	q.s, q.Request = s, r
	q.chunked, q.data, q.abandoned, q.err, q.statuses = false, false, false, nil, nil
	if cap(q.pieces) < n {
		q.pieces = make([]requestPiece, 0, n)
	}
	q.pieces = q.pieces[:0]
	q.planned = n
	q.pending.Store(int32(n))
	return q
}

// errorText returns the text that the client gets for err.
func errorText(err error) string {
	text := err.Error()
	return wire.Cut(text[:min(len(text), maxErrorText)])
}

func (q *request) to() wire.To { return q.s.to(q.Request) }

func (q *request) add(off int64, n int, buf *payloadBuffer) *requestPiece {
	q.pieces = q.pieces[:len(q.pieces)+1]
	p := &q.pieces[len(q.pieces)-1]
	p.req, p.off, p.n, p.buf, p.arrived = q, off, n, buf, time.Time{}
	return p
}

// fail keeps the first error.
func (q *request) fail(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil {
		q.err = err
	}
}

// run runs the piece and ends it.
func (p *requestPiece) run() {
	q, t, ctx := p.req, p.req.s.target, p.req.s.ctx
	if err := ctx.Err(); err != nil {
		// The connection has ended, so do not start this piece.
		p.end(err)
		return
	}
	if !p.arrived.IsZero() {
		ctx = block.WithHold(ctx, new(q.s.watch.now().Sub(p.arrived)))
	}
	off, n := int64(q.Offset), int64(q.Length)
	var f Flags
	if q.Flags&wire.FlagFUA != 0 {
		f |= FUA
	}
	var err error
	switch q.Command {
	case wire.CmdRead:
		err = t.read(ctx, p.buf.data(), p.off)
	case wire.CmdWrite:
		err = t.writeFrom(ctx, p.buf, p.off, f)
		p.buf.free()
		p.buf = nil
	case wire.CmdFlush:
		err = t.flush(ctx)
	case wire.CmdTrim:
		err = t.trimmer.Trim(ctx, off, n, f)
	case wire.CmdWriteZeroes:
		if q.Flags&wire.FlagNoHole != 0 {
			f |= NoHole
		}
		if q.Flags&wire.FlagFastZero != 0 {
			f |= FastZero
		}
		err = t.writeZeroes(ctx, off, n, f)
	case wire.CmdCache:
		err = t.cacher.Cache(ctx, off, n)
	case wire.CmdBlockStatus:
		limit := maxStates
		if q.Flags&wire.FlagReqOne != 0 {
			limit = 1
		}
		q.statuses, err = t.statuses(ctx, q.contexts, off, n, limit)
	}
	p.end(err)
}

// end records the piece's outcome. The last piece to end also sends the request's reply.
func (p *requestPiece) end(err error) {
	q := p.req
	if isChange(q.Command) {
		q.s.writer.end(p.change)
	}
	if err != nil {
		q.fail(err)
		q.s.leaveOn(err, q.Request)
	}
	if q.chunked {
		p.sendChunk(err)
	}
	q.done(1)
}

// done counts ended pieces. When all have ended it sends the reply.
func (q *request) done(pieces int) {
	if q.pending.Add(-int32(pieces)) == 0 {
		q.reply()
	}
}

// sendChunk sends one piece of a chunked read. It never sets the flag that marks the last chunk.
func (p *requestPiece) sendChunk(err error) {
	q := p.req
	switch {
	case err != nil:
		p.buf.free()
		p.buf = nil
		e := errnoOf(err, q.Command, q.Flags)
		p.head = wire.AppendErrorOffset(p.head[:0], q.to(), false, e, errorText(err), uint64(p.off))
	case allZero(p.buf.data()):
		p.buf.free()
		p.buf = nil
		p.head = wire.AppendOffsetHole(p.head[:0], q.to(), false, uint64(p.off), p.n)
	default:
		var h [headroom]byte
		p.buf.head(wire.AppendOffsetData(h[:0], q.to(), false, uint64(p.off), p.n))
	}
	q.s.out.send(p)
}

func allZero(p []byte) bool {
	for len(p) > 0 {
		n := min(len(p), len(zeroes))
		if !bytes.Equal(p[:n], zeroes[:n]) {
			return false
		}
		p = p[n:]
	}
	return true
}

// segments, bytes and sent implement outgoing: the piece is sent as one reply chunk.
func (p *requestPiece) segments(dst net.Buffers) net.Buffers {
	if p.buf != nil {
		return append(dst, p.buf.wire())
	}
	return append(dst, p.head)
}

func (p *requestPiece) bytes() int {
	if p.buf != nil {
		return len(p.buf.wire())
	}
	return len(p.head)
}

func (p *requestPiece) sent() {
	if p.buf != nil {
		p.buf.free()
		p.buf = nil
	}
}

// reply builds and sends the reply. For a chunked read, that is the last chunk.
func (q *request) reply() {
	s := q.s
	structured := s.headers.Structured(q.Command)
	switch {
	case q.abandoned:
		// The empty reply still goes through the writer: the request may be released only after its
		// queued chunks have been sent.
		q.head = q.head[:0]
	case q.err != nil:
		e := errnoOf(q.err, q.Command, q.Flags)
		s.count.failed(e)
		switch {
		case q.chunked:
			q.head = wire.AppendNone(q.head[:0], q.to())
		case structured:
			q.head = wire.AppendError(q.head[:0], q.to(), e, errorText(q.err))
		default:
			q.head = wire.AppendSimpleReply(q.head[:0], q.Cookie, e)
		}
	case q.Command == wire.CmdRead:
		s.count.readBytes.Add(q.Length)
		q.replyRead()
	case q.Command == wire.CmdBlockStatus:
		q.head = q.head[:0]
		for i, one := range q.statuses {
			q.head = wire.AppendBlockStatus(q.head, q.to(), i == len(q.statuses)-1, one.context, one.states)
		}
	default:
		if q.Command == wire.CmdWrite {
			s.count.writtenBytes.Add(q.Length)
		}
		if structured {
			q.head = wire.AppendNone(q.head[:0], q.to())
			break
		}
		q.head = wire.AppendSimpleReply(q.head[:0], q.Cookie, 0)
	}
	s.out.deep.Store(s.gate.inFlight() > deepQueue)
	s.out.send(q)
}

// replyRead puts the header in front of the first piece's data.
func (q *request) replyRead() {
	if q.chunked {
		q.head = wire.AppendNone(q.head[:0], q.to())
		return
	}
	q.data, q.head = true, q.head[:0]
	var h [headroom]byte
	if q.s.headers != wire.SimpleReplies {
		q.pieces[0].buf.head(wire.AppendOffsetData(h[:0], q.to(), true, q.Offset, int(q.Length)))
	} else {
		q.pieces[0].buf.head(wire.AppendSimpleReply(h[:0], q.Cookie, 0))
	}
}

func (q *request) segments(dst net.Buffers) net.Buffers {
	if len(q.head) > 0 {
		dst = append(dst, q.head)
	}
	if !q.data {
		return dst
	}
	for i := range q.pieces {
		dst = append(dst, q.pieces[i].buf.wire())
	}
	return dst
}

func (q *request) bytes() int {
	n := len(q.head)
	if q.data {
		for i := range q.pieces {
			n += len(q.pieces[i].buf.wire())
		}
	}
	return n
}

// sent ends the request. Its chunks were queued before it, so they have been sent too.
func (q *request) sent() {
	for i := range q.pieces {
		q.pieces[i].sent()
	}
	s := q.s
	q.charge.release()
	q.charge = budgetCharge{}
	q.s, q.err, q.contexts, q.statuses = nil, nil, nil, nil
	if cap(q.head) > keptHead {
		q.head = nil
	}
	requests.Put(q)
	s.gate.leave()
}
