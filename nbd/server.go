package nbd

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/hangup"
	"firn.io/firn/nbd/wire"
)

// ErrServerClosed is returned by Serve after Shutdown or Close.
var ErrServerClosed = errors.New("nbd: server closed")

// Server serves Exports to many connections at once.
type Server struct {
	exports Exports
	opt     Options
	bytes   *memoryBudget
	retired atomic.Bool
	// life ends with Close, or when Shutdown runs out of time.
	life context.Context
	kill context.CancelFunc

	mu        sync.Mutex
	closing   bool
	listeners *accept.Listeners
	conns     map[*conn]struct{}
	writers   map[string]*writerSet // by export
	// stages counts conns by stage. number is the number of the newest connection.
	stages [numStages]int
	number uint64
	stats  Stats
	over   sync.WaitGroup

	sessions sessionTable
}

// conn is one connection, from accept to close.
type conn struct {
	// writer is set once an export is open.
	writer *exportWriter

	s *Server
	// raw is the socket. nc is what the protocol runs over: raw, or TLS on top of it.
	raw, nc net.Conn
	in      *connReader
	count   connCounters
	cancel  context.CancelFunc
	// calling is set while the handshake is inside a method of Exports.
	calling bool
	// advertised is the last list of exports that was sent to the client. Tools often list the exports
	// and then ask about each one. The server answers those questions from this list, without calling
	// Exports again. The list is cleared when the client opens an export.
	advertised []Info
	host       netip.Addr
	// tls and requireTLS are as in Options, for the listener of this connection.
	tls        *tls.Config
	requireTLS bool
	// stage and number are guarded by s.mu.
	stage  connStage
	number uint64

	// over is closed once the connection has ended and its export is closed.
	over chan struct{}

	mu sync.Mutex
	// client and export change during the handshake.
	client Client
	export Info
	// member is the session under which the connection is in Server.sessions, or zero.
	member Session
	// session is set in the transmission phase.
	session *session
	drain   bool
	// parted means that the client disconnected properly, with NBD_CMD_DISC.
	parted bool
}

// NewServer returns a server for exports. It does not listen yet.
func NewServer(exports Exports, opt Options) *Server {
	opt = opt.withDefaults()
	s := &Server{
		exports:   exports,
		opt:       opt,
		bytes:     newBudget(opt.TotalBytes),
		listeners: accept.New(),
		conns:     map[*conn]struct{}{},
		writers:   map[string]*writerSet{},
	}
	s.life, s.kill = context.WithCancel(context.Background())
	return s
}

// Serve accepts connections on l until Shutdown or Close, and then returns ErrServerClosed. It
// closes l. It may be called for several listeners.
func (s *Server) Serve(l net.Listener) error { return s.serve(l, s.opt.TLS, s.opt.RequireTLS) }

// ServeTLS is like Serve, but the clients of l must start TLS with config, whatever the Options say.
func (s *Server) ServeTLS(l net.Listener, config *tls.Config) error {
	if config == nil {
		return errors.Join(errors.New("nbd: ServeTLS needs a configuration"), l.Close())
	}
	return s.serve(l, config, true)
}

// ServePlain is like Serve, but offers the clients of l no TLS, whatever the Options say.
func (s *Server) ServePlain(l net.Listener) error { return s.serve(l, nil, false) }

func (s *Server) serve(l net.Listener, config *tls.Config, require bool) error {
	// serveConn has already counted and logged the error.
	err := s.listeners.Serve(l, s.opt.Log, func(nc net.Conn) { _ = s.serveConn(nc, config, require) })
	if err == accept.ErrClosed {
		return ErrServerClosed
	}
	return fmt.Errorf("accept NBD connections: %w", err)
}

// ServeConn serves one connection and closes it. It returns nil if the client disconnected
// properly.
func (s *Server) ServeConn(nc net.Conn) error { return s.serveConn(nc, s.opt.TLS, s.opt.RequireTLS) }

func (s *Server) serveConn(nc net.Conn, config *tls.Config, require bool) error {
	defer nc.Close()
	ctx, cancel := context.WithCancel(s.life)
	defer cancel()
	c := &conn{s: s, raw: nc, nc: nc, host: hostOf(nc), cancel: cancel, over: make(chan struct{}),
		client: Client{Addr: nc.RemoteAddr()}, tls: config, requireTLS: require}
	c.client.conn = c
	if err := s.enter(c); err != nil {
		return err
	}
	prepare(nc)
	defer s.leave(c)
	err := c.run(ctx)
	if c.nc != nc {
		// This sends TLS's closing alert. The client may be gone, so an error does not matter.
		_ = c.nc.Close()
	}
	return err
}

func (s *Server) enter(c *conn) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return ErrServerClosed
	}
	if s.stages[greeted] >= maxGreeted {
		s.dropOldest()
	}
	s.stats.Accepted++
	s.stages[greeted]++
	s.number++
	c.number = s.number
	s.conns[c] = struct{}{}
	s.over.Add(1)
	return nil
}

func (s *Server) leave(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
	s.stages[c.stage]--
	if c.member != (Session{}) {
		s.sessions.leave(c, c.member)
	}
	s.stats.Counts.add(c.count.load())
	close(c.over)
	s.over.Done()
}

// Stats returns the server's counters and current state.
func (s *Server) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := s.stats
	st.Connections, st.MaxConnections = len(s.conns), s.opt.MaxConnections
	st.InFlightBytes = s.bytes.used()
	for c := range s.conns {
		st.Counts.add(c.count.load())
		c.mu.Lock()
		if c.session != nil {
			st.Entered++
		}
		c.mu.Unlock()
	}
	return st
}

// Shutdown stops accepting, waits for the requests in flight, flushes every export in use, and
// closes the connections. It answers new requests with ESHUTDOWN. Clients that can reconnect are the
// exception: they get no answer to new requests, and resend them to this server or another one. If ctx
// ends first, Shutdown calls Close and returns ctx's error.
func (s *Server) Shutdown(ctx context.Context) error {
	return accept.Drain(ctx, func() {
		s.stop((*conn).startDrain)
		s.over.Wait()
		s.kill()
	}, s.Close)
}

// Close ends all connections at once and returns when they have ended. Requests in flight are
// canceled; they may still take effect.
func (s *Server) Close() error {
	s.stop(func(c *conn) { c.raw.Close() })
	s.kill()
	s.over.Wait()
	return nil
}

// stop calls end for each connection and then stops accepting. The order matters: when Serve
// returns, every connection has been asked to end.
func (s *Server) stop(end func(*conn)) {
	s.mu.Lock()
	s.closing = true
	for c := range s.conns {
		end(c)
	}
	s.mu.Unlock()
	s.listeners.Close()
}

// startDrain ends the connection once nothing is in flight. A connection in its handshake ends at
// once.
func (c *conn) startDrain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.drain = true
	if c.session == nil {
		c.raw.Close()
		return
	}
	empty, in := c.session.gate.close(), c.in
	go func() {
		<-empty
		in.interrupt()
	}()
}

// protect turns a panic into an error, because no client input may end the process. It does not recover while
// *calling is true, that is, from a panic inside Exports or the Backend. Such a panic means a broken invariant,
// and serving must not go on.
func protect(calling *bool, err *error) {
	if *calling {
		return
	}
	if r := recover(); r != nil {
		*err = fmt.Errorf("nbd: panic: %v", r)
	}
}

// run serves the connection from handshake to end.
func (c *conn) run(ctx context.Context) error {
	log := c.s.opt.Log.With("addr", c.nc.RemoteAddr())
	defer c.leaveWriters()
	h, err := c.handshake(ctx)
	if err != nil {
		if err == errAborted {
			return nil
		}
		c.s.countFailure(&c.s.stats.HandshakeFailures)
		log.Debug("NBD handshake failed", "err", err)
		return fmt.Errorf("nbd handshake: %w", err)
	}
	export := h.entered
	if export.Close != nil {
		defer export.Close()
	}
	log = log.With("volume", export.Info.Name)
	log.Info("NBD client connected", "tls", h.tls == tlsOn)
	err = c.transmit(ctx, h)
	if c.parted && export.Disconnected != nil {
		export.Disconnected()
	}
	if err != nil {
		log.Info("NBD connection broken", "err", err)
	} else {
		log.Info("NBD client disconnected")
	}
	return err
}

func (s *Server) countFailure(n *uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	*n++
}

// handshake negotiates with the client, and returns once it has opened an export and sent the reply.
func (c *conn) handshake(ctx context.Context) (_ *handshake, err error) {
	defer protect(&c.calling, &err)
	opt := &c.s.opt
	if err := c.nc.SetDeadline(opt.Now().Add(opt.HandshakeTimeout)); err != nil {
		return nil, err
	}
	c.haggleOver(c.nc)
	if _, err := c.nc.Write(wire.AppendGreeting(nil, wire.FixedNewstyle|wire.NoZeroes)); err != nil {
		return nil, err
	}
	p, err := c.in.peek(wire.ClientFlagsLen)
	if err != nil {
		return nil, err
	}
	h := &handshake{exports: callTracker{c}}
	switch {
	case c.tls != nil && c.requireTLS:
		h.tls = tlsRequired
	case c.tls != nil:
		h.tls = tlsOffered
	}
	h.open = func(name string) (*Export, error) {
		c.introduced(h.host, h.session)
		return c.open(ctx, h.session, name)
	}
	if h.flags, err = wire.ParseClientFlags(p); err != nil {
		return nil, err
	}
	c.in.discard(wire.ClientFlagsLen)
	for h.entered == nil {
		if err := c.oneOption(ctx, h); err != nil {
			if h.entered != nil && h.entered.Close != nil {
				h.entered.Close()
			}
			return nil, err
		}
	}
	return h, nil
}

// haggleOver makes the handshake read from and write to nc.
func (c *conn) haggleOver(nc net.Conn) {
	c.in, c.advertised = newInput(nc, handshakeBytes), nil
	c.in.idle = func() error { acknowledge(c.raw); return nil }
}

// oneOption reads an option and writes its answer.
func (c *conn) oneOption(ctx context.Context, h *handshake) error {
	if h.listed > 0 {
		if err := c.nc.SetDeadline(c.s.opt.Now().Add(c.s.opt.HandshakeTimeout)); err != nil {
			return err
		}
	}
	p, err := c.in.peek(wire.OptionHeaderLen)
	if err != nil {
		return err
	}
	o, n, err := wire.ParseOptionHeader(p)
	if err != nil {
		return err
	}
	c.in.discard(wire.OptionHeaderLen)
	read, err := h.admit(o, n)
	if err != nil {
		return err
	}
	var result error
	if read {
		data := make([]byte, n)
		if err := c.in.full(data); err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, c.s.opt.HandshakeTimeout)
		result = h.option(ctx, o, data)
		cancel()
	} else if err := c.in.skip(int(n)); err != nil {
		return err
	}
	_, err = c.nc.Write(h.out)
	h.out = h.out[:0]
	switch {
	case result == errStartTLS && err == nil:
		return c.encrypt(ctx, h)
	case result != nil:
		return result
	}
	return err
}

// open opens the named export for this connection. It has its own timeout, because it may have to attach a volume
// and end the client's older connections, which can take longer than a handshake should.
func (c *conn) open(ctx context.Context, session Session, name string) (*Export, error) {
	opt := &c.s.opt
	if err := c.nc.SetDeadline(time.Time{}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, opt.OpenTimeout)
	defer cancel()
	e, err := c.openWithin(ctx, session, name)
	if err == nil {
		// Set this before the client gets its answer, so that Disconnect finds the connection.
		c.mu.Lock()
		c.export = e.Info
		c.mu.Unlock()
	}
	if deadlineErr := c.nc.SetDeadline(opt.Now().Add(opt.HandshakeTimeout)); err == nil && deadlineErr != nil {
		if e.Close != nil {
			e.Close()
		}
		return nil, deadlineErr
	}
	if err == nil {
		c.joinWriters(e.Info)
	}
	return e, err
}

func (c *conn) openWithin(ctx context.Context, session Session, name string) (*Export, error) {
	if c.s.retired.Load() {
		return nil, errRetired
	}
	if session != (Session{}) {
		if e, ok := c.s.exports.(SessionExports); ok {
			id, err := e.SessionID(callTracker{c}.begin(ctx), name)
			if c.calling = false; err != nil {
				return nil, err
			}
			session.ID = id
		}
		c.joined(session)
		if err := c.s.supersede(ctx, c, session); err != nil {
			return nil, err
		}
	}
	if err := c.s.takeSlot(c); err != nil {
		return nil, err
	}
	e, err := callTracker{c}.Open(ctx, name)
	if err != nil {
		c.s.leaveSlot(c)
	}
	return e, err
}

// joined records the client's session, and removes the connection from its previous session.
func (c *conn) joined(session Session) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if old := c.member; old != (Session{}) && old != session {
		c.s.sessions.leave(c, old)
	}
	c.member, c.client.SessionID = session, session.ID
}

// introduced records the client's host and session. If the host asks for exclusive access, other hosts
// must wait until it is known to be gone, so the connection gets short timeouts for detecting a dead
// peer.
func (c *conn) introduced(h wire.Host, session Session) {
	c.mu.Lock()
	c.client.Host, c.client.Session = h, session
	c.mu.Unlock()
	if h.Exclusive {
		noticeSilence(c.raw)
	}
}

// presented records the client's token.
func (c *conn) presented(token string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.client.Token, c.advertised = token, nil
}

// callTracker is a connection's view of the server's Exports. It sets conn.calling during each call, and
// puts the client into the context.
type callTracker struct{ c *conn }

func (t callTracker) begin(ctx context.Context) context.Context {
	client, _ := t.c.identity()
	t.c.calling = true
	return context.WithValue(ctx, clientKey{}, client)
}

func (t callTracker) List(ctx context.Context) ([]Info, error) {
	infos, err := t.c.s.exports.List(t.begin(ctx))
	t.c.calling = false
	t.c.advertised = infos[:min(len(infos), maxAdvertised)]
	return infos, err
}

func (t callTracker) Info(ctx context.Context, name string) (Info, error) {
	if t.c.s.retired.Load() {
		return Info{}, errRetired
	}
	if at := slices.IndexFunc(t.c.advertised, func(i Info) bool { return i.Complete && i.Name == name }); at >= 0 {
		return t.c.advertised[at], nil
	}
	info, err := t.c.s.exports.Info(t.begin(ctx), name)
	t.c.calling = false
	return info, err
}

func (t callTracker) Contexts(ctx context.Context, name string) ([]string, error) {
	e, ok := t.c.s.exports.(ContextExports)
	if !ok {
		return nil, nil
	}
	names, err := e.Contexts(t.begin(ctx), name)
	t.c.calling = false
	return names, err
}

func (t callTracker) Open(ctx context.Context, name string) (*Export, error) {
	t.c.advertised = nil
	e, err := t.c.s.exports.Open(t.begin(ctx), name)
	t.c.calling = false
	return e, err
}

// transmit serves the export until the client leaves.
func (c *conn) transmit(ctx context.Context, h *handshake) error {
	opt := &c.s.opt
	if err := c.nc.SetDeadline(time.Time{}); err != nil {
		return err
	}
	target, hungUp := newTarget(h.entered), make(chan struct{})
	writer := c.writer
	if err := awaitDeparted(ctx, writer.set.departedBefore(writer, true)); err != nil {
		return err
	}
	s := &session{
		writer:     writer,
		ctx:        hangup.With(ctx, hungUp),
		cancel:     c.cancel,
		target:     target,
		resumes:    h.session != (Session{}) || h.headers != wire.SimpleReplies,
		headers:    h.headers,
		contexts:   h.selected(),
		in:         c.in,
		out:        newReplies(c.nc, opt.Now, opt.StallTimeout),
		batch:      newBatch(),
		bytes:      newAllowance(c.s.bytes, opt.ConnectionBytes),
		count:      &c.count,
		gate:       newGate(2 * opt.Workers),
		jobs:       make(chan *requestPiece),
		maxWorkers: opt.Workers,
		watch:      disconnectWatch{nc: c.nc, timeout: opt.StallTimeout, target: target, hungUp: hungUp, now: opt.Now},
	}
	c.in.resize(inputBytes)
	c.in.idle, c.in.now, c.in.stall = s.flush, opt.Now, opt.StallTimeout
	c.mu.Lock()
	c.session = s
	drain := c.drain
	c.mu.Unlock()
	if drain {
		return ErrServerClosed
	}
	err := s.serve()
	writer.finished.Store(true)
	c.parted = err == nil
	if err != nil && s.out.reason() == errMoved {
		err = errMoved
	}
	drained := err == errDrained || c.in.wasInterrupted() && errors.Is(err, os.ErrDeadlineExceeded)
	if err != nil && !drained {
		// Cancel the requests in flight: nobody waits for their replies any more.
		c.cancel()
	}
	if finishErr := s.finish(); err == nil {
		err = finishErr
	}
	switch {
	case drained:
		return s.target.flush(ctx)
	case err == errMoved:
		c.s.countFailure(&c.s.stats.Moved)
	case err == io.EOF:
		return fmt.Errorf("client closed the connection: %w", io.ErrUnexpectedEOF)
	case errors.Is(err, wire.ErrMalformed), errors.Is(err, os.ErrDeadlineExceeded):
		c.s.countFailure(&c.s.stats.Violations)
	}
	return err
}
