package nbd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"firn.io/firn/nbd/wire"
)

// session is a connection in the transmission phase.
//
// One goroutine reads the requests. If a Lender has the data for a read in memory, that goroutine answers
// the read itself. It gathers those replies in a batch, and writes the batch before it waits for
// anything. All other requests go to at most Options.Workers goroutines. Their replies go out in the
// order in which they finish, through the combining writer ([replyWriter]).
type session struct {
	ctx    context.Context
	cancel context.CancelFunc // cancels ctx
	// resumes means that the client can be expected to reconnect and resend its unanswered requests. It
	// is set for clients with a Session, and for those that use structured replies: QEMU reconnects for
	// its guest (reconnect-delay), and other programs at least notice the closed connection. Any other
	// client may be a kernel that would wait forever for a reply.
	resumes bool
	target  *resolvedBackend
	writer  *exportWriter
	headers wire.Headers
	// contexts are the metadata contexts that the client has selected.
	contexts []metaContext

	in    *connReader
	out   *replyWriter
	batch *replyBatch
	bytes *connBudget
	count *connCounters
	gate  requestGate
	watch disconnectWatch
	// unread is used only while the Backend is limited.
	unread backlog

	jobs       chan *requestPiece
	workers    int
	maxWorkers int
	// calling is set while the reading goroutine is inside the Backend.
	calling bool
	// loans are the loans for the reply being built.
	loans []Loan
}

// requestGate counts the requests in flight. Once shut, it lets no more in.
type requestGate struct {
	mu   sync.Mutex
	in   int
	shut atomic.Bool
	// limit is the maximum number of requests in flight. Only one goroutine calls enter. If it finds the
	// gate full, it sets waiting, and room is signaled when the next request leaves.
	limit     int
	waiting   bool
	freeSpace chan struct{}
	// empty is closed once the gate is shut and all requests have left.
	empty chan struct{}
}

func newGate(limit int) requestGate {
	return requestGate{limit: limit, freeSpace: make(chan struct{}, 1), empty: make(chan struct{})}
}

// enter tries to admit a request. If full is true, the caller must wait for a signal on g.room and try again. If
// both results are false, the gate is shut.
func (g *requestGate) enter() (in, full bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.shut.Load():
		return false, false
	case g.in >= g.limit:
		g.waiting = true
		return false, true
	}
	g.in++
	return true, false
}

func (g *requestGate) inFlight() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.in
}

func (g *requestGate) leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.in--
	if g.waiting {
		g.waiting = false
		g.freeSpace <- struct{}{}
	}
	if g.shut.Load() && g.in == 0 {
		close(g.empty)
	}
}

// close shuts the gate. The returned channel is closed when all requests have left.
func (g *requestGate) close() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.shut.Load() {
		g.shut.Store(true)
		if g.in == 0 {
			close(g.empty)
		}
	}
	return g.empty
}

var (
	// errDisconnect ends a session at the client's request.
	errDisconnect = errors.New("client disconnected")
	// errMoved ends the session of a client that can reconnect. The client then resends its unanswered
	// requests to another server, or to this one on a new connection.
	errMoved = errors.New("this connection no longer serves the export; the client resends its unanswered requests")
	// errDrained ends the session when the server stops. Requests in flight are answered first.
	errDrained = errors.New("the server is stopping; the client resends its unanswered requests")
)

// serve reads requests. It returns nil after NBD_CMD_DISC, io.EOF if the client closed the
// connection between two requests, and otherwise the error that ended the connection.
func (s *session) serve() (err error) {
	defer protect(&s.calling, &err)
	for {
		n := s.headers.RequestLen()
		head, err := s.in.peek(n)
		if err != nil {
			return err
		}
		r, err := wire.ParseRequest(head, s.headers)
		if err != nil {
			return err
		}
		s.in.discard(n)
		s.count.request(r.Command)
		if s.out.broken.Load() && onlyResponses(r.Command) && !s.hasPayload(r) {
			continue // The connection is broken, so nobody would get the answer.
		}
		if err := s.handle(r); err != nil {
			if err == errDisconnect {
				return nil
			}
			return err
		}
	}
}

// leaveOn closes the connection without answering r, if err means that another connection may still work
// and the client is one that reconnects. The client then resends r. An error reply would instead reach
// the applications that use its device.
func (s *session) leaveOn(err error, r wire.Request) {
	if s.resumes && errnoOf(err, r.Command, r.Flags) == wire.ESHUTDOWN {
		s.out.hangUp(cmp.Or(s.ctx.Err(), errMoved))
	}
}

// onlyResponses reports whether a command changes nothing, and so can be skipped once the client has gone.
// The server carries out changes even if the client has left without waiting for the reply.
func onlyResponses(c wire.Command) bool {
	return c == wire.CmdRead || c == wire.CmdBlockStatus || c == wire.CmdCache
}

func isChange(c wire.Command) bool {
	return c == wire.CmdWrite || c == wire.CmdTrim || c == wire.CmdWriteZeroes
}

// handle starts one request, or answers it. An error ends the connection.
func (s *session) handle(r wire.Request) error {
	if r.Command == wire.CmdDisc {
		return errDisconnect
	}
	contexts := s.contexts
	if r.Flags&wire.FlagPayloadLen != 0 && r.Command != wire.CmdWrite && s.hasPayload(r) {
		var err error
		if contexts, err = s.statusPayload(&r); err != nil {
			return err
		}
		if contexts == nil {
			return s.refuse(r, wire.EINVAL, "this command takes no such payload")
		}
	}
	if e, text := s.check(r); e != 0 {
		if err := s.skipPayload(r); err != nil {
			return err
		}
		return s.refuse(r, e, text)
	}
	if r.Command == wire.CmdRead && !s.gate.shut.Load() && s.lend(r) {
		return nil
	}
	if isChange(r.Command) {
		if err := s.awaitTurn(); err != nil {
			return err
		}
	}
	if in, err := s.enter(); err != nil {
		return err
	} else if !in {
		if s.resumes {
			// The client resends this request and all later ones to the server that it connects to
			// next. An error reply would reach the applications that use its device.
			return errDrained
		}
		if err := s.skipPayload(r); err != nil {
			return err
		}
		return s.refuse(r, wire.ESHUTDOWN, "the server is shutting down")
	}
	switch {
	case r.Length == 0 && r.Command != wire.CmdFlush:
		return s.respondEmpty(r)
	case r.Command == wire.CmdRead:
		return s.read(r)
	case r.Command == wire.CmdWrite:
		return s.write(r)
	}
	q := newRequest(s, r, 1)
	if r.Command == wire.CmdBlockStatus {
		q.contexts = contexts
		var err error
		if q.charge, err = s.take(statusBytes); err != nil {
			return s.abandon(q, err)
		}
	}
	return s.dispatch(q.add(int64(r.Offset), 0, nil))
}

// enter admits a request through the gate, and reports whether it was admitted. If the gate is full,
// enter writes the batch and then waits.
func (s *session) enter() (in bool, err error) {
	in, full := s.gate.enter()
	if !full {
		return in, nil
	}
	if err := s.flush(); err != nil {
		return false, err
	}
	s.watch.reset()
	defer s.watch.stop()
	for {
		select {
		case <-s.gate.freeSpace:
			if in, full = s.gate.enter(); !full {
				return in, nil
			}
		case <-s.ctx.Done():
			return false, s.ctx.Err()
		case <-s.watch.tick():
			if s.watch.left() {
				s.cancel()
			}
		}
	}
}

// hasPayload reports whether Length bytes of payload follow r. That holds for every write, even if
// the client did not set the flag.
func (s *session) hasPayload(r wire.Request) bool {
	return r.Command == wire.CmdWrite || s.headers == wire.ExtendedHeaders && r.Flags&wire.FlagPayloadLen != 0
}

// skipPayload discards the payload of a refused request.
func (s *session) skipPayload(r wire.Request) error {
	switch {
	case !s.hasPayload(r):
		return nil
	case r.Length > maxSkipPayload:
		return fmt.Errorf("%w: %s with %d bytes of payload", wire.ErrMalformed, r.Command, r.Length)
	}
	return s.in.skip(int(r.Length))
}

// statusPayload reads the payload of a BLOCK_STATUS request, which names the metadata contexts it
// asks for. It sets r.Length from the payload and returns these contexts, or nil if the payload is not
// valid. It discards the payload of any other command.
func (s *session) statusPayload(r *wire.Request) (contexts []metaContext, err error) {
	if r.Command != wire.CmdBlockStatus || r.Length > maxStatusPayload {
		return nil, s.skipPayload(*r)
	}
	var space [maxStatusPayload]byte
	p := space[:r.Length]
	if err := s.in.full(p); err != nil {
		return nil, err
	}
	length, ids, err := wire.ParseStatusPayload(p)
	if err != nil {
		return nil, nil
	}
	for i, id := range ids {
		at := slices.IndexFunc(s.contexts, func(c metaContext) bool { return c.id == id })
		if at < 0 || slices.Contains(ids[:i], id) {
			return nil, nil
		}
		contexts = append(contexts, s.contexts[at])
	}
	r.Length, r.Flags = length, r.Flags&^wire.FlagPayloadLen
	return contexts, nil
}

// check refuses requests that must not reach the Backend.
func (s *session) check(r wire.Request) (wire.Errno, string) {
	t := s.target
	changes := isChange(r.Command)
	switch {
	case !s.offers(r.Command):
		return wire.EINVAL, "unknown command"
	case r.Flags&^s.headers.AllowedFlags(r.Command) != 0:
		return wire.EINVAL, "this command does not support these flags"
	case r.Command == wire.CmdFlush:
		if r.Offset != 0 || r.Length != 0 {
			return wire.EINVAL, "a flush has no offset and no length"
		}
		return 0, ""
	case changes && t.readOnly:
		return wire.EPERM, "the export is read-only"
	case (r.Command == wire.CmdRead || r.Command == wire.CmdWrite) && r.Length > wire.MaxPayload:
		return wire.EINVAL, "more than 32 MiB in one request"
	case r.Command == wire.CmdBlockStatus && r.Length == 0:
		return wire.EINVAL, "a block status needs a length"
	case !s.covers(r.Offset, r.Length):
		if changes && r.Command != wire.CmdTrim {
			return wire.ENOSPC, "beyond the end of the export"
		}
		return wire.EINVAL, "beyond the end of the export"
	}
	return 0, ""
}

func (s *session) covers(off, n uint64) bool {
	s.calling = true
	ok := s.target.covers(off, n)
	s.calling = false
	return ok
}

func (s *session) offers(c wire.Command) bool {
	t := s.target
	switch c {
	case wire.CmdRead, wire.CmdWrite, wire.CmdFlush, wire.CmdWriteZeroes:
		return true
	case wire.CmdTrim:
		return t.offers&OfferTrim != 0
	case wire.CmdCache:
		return t.offers&OfferCache != 0
	case wire.CmdBlockStatus:
		return len(s.contexts) > 0
	}
	return false
}

// to returns the fields that tie a reply to r.
func (s *session) to(r wire.Request) wire.To {
	return wire.To{Cookie: r.Cookie, Offset: r.Offset, Headers: s.headers}
}

// refuse answers a request that has not entered the gate.
func (s *session) refuse(r wire.Request, e wire.Errno, text string) error {
	s.count.failed(e)
	if err := s.makeSpace(wire.ExtChunkHeaderLen + 6 + len(text)); err != nil {
		return err
	}
	if s.headers.Structured(r.Command) {
		s.batch.setHead(wire.AppendError(s.batch.head(), s.to(r), e, text))
	} else {
		s.batch.setHead(wire.AppendSimpleReply(s.batch.head(), r.Cookie, e))
	}
	return nil
}

// respondEmpty reports success for a request of zero length.
func (s *session) respondEmpty(r wire.Request) error {
	defer s.gate.leave()
	if err := s.makeSpace(wire.ExtChunkHeaderLen); err != nil {
		return err
	}
	if s.headers.Structured(r.Command) {
		s.batch.setHead(wire.AppendNone(s.batch.head(), s.to(r)))
	} else {
		s.batch.setHead(wire.AppendSimpleReply(s.batch.head(), r.Cookie, 0))
	}
	return nil
}

// lend answers a read from memory if memory holds all of it.
func (s *session) lend(r wire.Request) bool {
	n := int(r.Length)
	if s.target.lender == nil || n == 0 || n > maxPiece || !s.batch.fits(headroom+n) && s.flush() != nil {
		return false
	}
	if !s.borrow(int64(r.Offset), n) {
		return false
	}
	if s.headers != wire.SimpleReplies {
		s.batch.setHead(wire.AppendOffsetData(s.batch.head(), s.to(r), true, r.Offset, n))
	} else {
		s.batch.setHead(wire.AppendSimpleReply(s.batch.head(), r.Cookie, 0))
	}
	for i, l := range s.loans {
		s.batch.lend(l)
		s.loans[i] = nil
	}
	s.count.memoryRead.Add(1)
	s.count.readBytes.Add(uint64(n))
	return true
}

// borrow takes loans for all n bytes at off, in parts that end at multiples of lendPart. If one
// part is missing it takes none.
func (s *session) borrow(off int64, n int) bool {
	s.loans = s.loans[:0]
	s.calling = true
	for n > 0 {
		k := min(n, lendPart-int(off%lendPart))
		l, ok := s.target.lender.Lend(off, k)
		if !ok {
			break
		}
		s.loans = append(s.loans, l)
		off, n = off+int64(k), n-k
	}
	if n > 0 {
		for i, l := range s.loans {
			l.Release()
			s.loans[i] = nil
		}
	}
	s.calling = false
	return n == 0
}

// split returns the length of the piece at off when n bytes are left. Pieces end at multiples of
// resolvedBackend.piece, the largest size for one call of the Backend.
func (s *session) split(off int64, n int) int {
	return min(n, s.target.piece-int(off%int64(s.target.piece)))
}

func (s *session) countPieces(off int64, n int) (pieces int) {
	for n > 0 {
		k := s.split(off, n)
		off, n, pieces = off+int64(k), n-k, pieces+1
	}
	return pieces
}

// read hands a read to the workers. If the reply may be chunked, each piece waits for its own memory.
// Otherwise the reply needs all pieces at once, so their memory is reserved in one step. If it were
// reserved piece by piece, two reads that each held part of their memory could deadlock.
func (s *session) read(r wire.Request) error {
	off, n := int64(r.Offset), int(r.Length)
	q := newRequest(s, r, s.countPieces(off, n))
	q.chunked = q.planned > 1 && s.headers != wire.SimpleReplies && r.Flags&wire.FlagDF == 0
	var all budgetCharge
	if !q.chunked {
		var cost int64
		for o, left := off, n; left > 0; {
			k := s.split(o, left)
			cost, o, left = cost+bufferCost(k), o+int64(k), left-k
		}
		var err error
		if all, err = s.take(cost); err != nil {
			return s.abandon(q, err)
		}
	}
	for n > 0 {
		k := s.split(off, n)
		var c budgetCharge
		if q.chunked {
			var err error
			if c, err = s.take(bufferCost(k)); err != nil {
				return s.abandon(q, err)
			}
		} else {
			c = all.split(bufferCost(k))
		}
		left := q.planned - len(q.pieces) - 1
		if err := s.dispatch(q.add(off, k, newBuffer(k, c))); err != nil {
			all.release()
			return s.abandonLeft(q, left, err)
		}
		off, n = off+int64(k), n-k
	}
	return nil
}

// write reads the payload piece by piece, and hands each piece to the workers while the next one
// arrives.
func (s *session) write(r wire.Request) error {
	off, n := int64(r.Offset), int(r.Length)
	q := newRequest(s, r, s.countPieces(off, n))
	for n > 0 {
		k := s.split(off, n)
		c, err := s.take(bufferCost(k))
		if err != nil {
			return s.abandon(q, err)
		}
		buf := s.target.writeBuffer(k, c)
		if err := s.in.full(buf.data()); err != nil {
			buf.free()
			return s.abandon(q, err)
		}
		left := q.planned - len(q.pieces) - 1
		if err := s.dispatch(q.add(off, k, buf)); err != nil {
			return s.abandonLeft(q, left, err)
		}
		off, n = off+int64(k), n-k
	}
	return nil
}

// abandon is called when the connection ends before all pieces of q have been dispatched. q then ends,
// without a reply, when its last dispatched piece does.
func (s *session) abandon(q *request, err error) error {
	return s.abandonLeft(q, q.planned-len(q.pieces), err)
}

// abandonLeft is like abandon, but the caller passes in left, the number of pieces not yet dispatched. If that
// number is 0, the workers may already have ended q, so the caller must not touch q.
func (s *session) abandonLeft(q *request, left int, err error) error {
	if left > 0 {
		q.mu.Lock()
		q.abandoned = true
		q.mu.Unlock()
		q.done(left)
	}
	return err
}

// take charges n bytes of payload to the connection. If it has to wait, it writes the batch first.
func (s *session) take(n int64) (budgetCharge, error) {
	if c, ok := s.bytes.try(n); ok {
		return c, nil
	}
	if err := s.flush(); err != nil {
		return budgetCharge{}, err
	}
	w, got := s.bytes.begin(n)
	if w == nil {
		return got, nil
	}
	s.watch.reset()
	defer s.watch.stop()
	for {
		select {
		case <-w.ready:
			return budgetCharge{s.bytes, n}, nil
		case <-s.ctx.Done():
			return s.bytes.giveUp(w, s.ctx.Err())
		case <-s.watch.tick():
			if s.watch.left() {
				s.cancel()
			}
		}
	}
}

// dispatch gives a piece to an idle worker or starts a new one. At the limit of workers it waits
// for one.
func (s *session) dispatch(p *requestPiece) error {
	if isChange(p.req.Command) {
		p.change = s.writer.begin()
	}
	if s.target.limited() {
		p.arrived = s.watch.now().Add(-s.unread.age(s.watch.stalled))
	}
	select {
	case s.jobs <- p:
		return nil
	default:
	}
	if s.workers < s.maxWorkers {
		s.workers++
		go s.work(p)
		return nil
	}
	err := s.flush()
	s.watch.reset()
	for {
		select {
		case s.jobs <- p:
			s.watch.stop()
			return cmp.Or(err, s.ctx.Err())
		case <-s.watch.tick():
			if s.watch.left() {
				s.cancel()
			}
		}
	}
}

// work runs p, and then every piece that dispatch sends until the session ends.
func (s *session) work(p *requestPiece) {
	for ok := true; ok; p, ok = <-s.jobs {
		p.run()
	}
}

// makeSpace makes room for n bytes in the batch.
func (s *session) makeSpace(n int) error {
	if s.batch.fits(n) {
		return nil
	}
	return s.flush()
}

// flush writes the batch.
func (s *session) flush() error {
	if s.batch.n == 0 {
		return nil
	}
	return s.out.sendAndWait(s.batch)
}

// finish waits until the requests in flight have ended and their replies are written or discarded. The
// reading goroutine calls it last.
func (s *session) finish() error {
	err := s.flush()
	empty := s.gate.close()
	s.watch.reset()
	defer s.watch.stop()
	for {
		select {
		case <-empty:
			close(s.jobs)
			return err
		case <-s.watch.tick():
			if s.watch.left() {
				s.cancel()
			}
		}
	}
}
