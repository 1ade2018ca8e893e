package link

import (
	"context"
	"crypto/rand"
	"runtime"
	"sync"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
)

// peerSession holds a peer's connections (at most two), which end together. While traffic is light (see
// quietBatches), the loop writes messages to the connection itself. Otherwise it queues them, and a writer
// goroutine per connection packs the queued messages into frames. A reader per connection passes what arrives
// to the loop, and waits if the loop is framesAhead frames behind.
type peerSession struct {
	net  *Network
	peer *peerEnd
	id   string

	ctx    context.Context
	cancel context.CancelFunc
	gone   func() // accepted sessions only: removes the session from Sessions
	// quiet counts the small batches, sent or received, since the last larger one. Only the loop uses it.
	quiet int

	mu struct {
		sync.Mutex
		ended bool
		busy  bool // the session was not quiet when the loop last queued messages
		lines [2]sendQueue
	}
}

// sendQueue is the queue of one connection. peerSession.mu guards it.
type sendQueue struct {
	started bool // the connection has a writer, or is about to get one
	waiting []transport.Message
	wake    chan struct{} // capacity 1: signals that there is work for the writer
	direct  Direct        // nil until there is a connection, and for one that is not Direct
	// writing means that the writer has messages, which the loop must not overtake. unfinished means that
	// the loop has left a part of a frame to the writer.
	writing, unfinished bool
}

const (
	// maxDirectBytes is the most that a loop writes itself. Copying more would delay its other work.
	maxDirectBytes = 64 << 10
	// A session counts as calm after quietBatches consecutive batches of at most smallBatch messages each. A
	// larger batch shows that input is piling up. It then pays to wake the writer: messages accumulate while it
	// wakes, and it sends them with fewer system calls.
	quietBatches, smallBatch = 32, 2
)

// framesAhead is how many frames of a connection the loop may be behind.
const framesAhead = 8

func newSession(ctx context.Context, n *Network, p *peerEnd, id string) *peerSession {
	s := &peerSession{net: n, peer: p, id: id}
	s.ctx, s.cancel = context.WithCancel(ctx)
	for c := range s.mu.lines {
		s.mu.lines[c].wake = make(chan struct{}, 1)
	}
	return s
}

// dialSession starts a session with its data connection. The other one follows when it is needed.
func dialSession(ctx context.Context, n *Network, p *peerEnd) *peerSession {
	s := newSession(ctx, n, p, rand.Text())
	s.mu.lines[transport.Data].started = true
	go s.dial(transport.Data)
	return s
}

// queue writes messages of class c, or passes them to the writer. It returns a slice for collecting the
// next ones.
func (s *peerSession) queue(c transport.Class, ms []transport.Message) []transport.Message {
	s.count(ms)
	s.mu.Lock()
	if s.mu.ended {
		s.mu.Unlock()
		s.peer.discard(ms)
		return nil
	}
	l := &s.mu.lines[c]
	if !l.started && !s.peer.dialled {
		// The dialler has not opened this connection, so use the other one.
		c = transport.Data + transport.Control - c
		l = &s.mu.lines[c]
	}
	if s.mu.busy = s.quiet < quietBatches; !s.mu.busy && s.sendDirectly(l, ms) {
		s.mu.Unlock()
		clear(ms)
		return ms[:0]
	}
	start := !l.started
	l.started = true
	spare := ms[:0]
	if len(l.waiting) == 0 {
		l.waiting, spare = ms, l.waiting[:0]
	} else {
		l.waiting = append(l.waiting, ms...)
		clear(ms)
	}
	s.mu.Unlock()
	l.wakeWriter()
	if start {
		go s.dial(c)
	}
	return spare
}

// count updates s.calm for a batch that was sent or received. It runs on the loop.
func (s *peerSession) count(ms []transport.Message) {
	if s.quiet = min(s.quiet+1, quietBatches); len(ms) > smallBatch {
		s.quiet = 0
	}
}

// sendDirectly tries to write ms as one frame, without going through the writer. It reports whether the
// connection took them. The caller holds s.mu.
func (s *peerSession) sendDirectly(l *sendQueue, ms []transport.Message) bool {
	if l.direct == nil || l.writing || l.unfinished || len(l.waiting) > 0 {
		return false
	}
	n, bytes := pack(ms)
	if n < len(ms) || bytes > maxDirectBytes {
		return false
	}
	taken, finished := l.direct.TrySend(ms)
	if !taken {
		return false
	}
	s.peer.queued.Add(-int64(bytes))
	if l.unfinished = !finished; l.unfinished {
		l.wakeWriter()
	}
	return true
}

func (l *sendQueue) wakeWriter() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// dial opens the connection of class c and carries messages until the session ends.
func (s *peerSession) dial(c transport.Class) {
	conn, err := s.net.opts.Dial(s.ctx, s.peer.addr,
		&Greeting{From: s.net.opts.Identity.Hello, To: s.peer.node, Session: s.id, Class: c})
	if err != nil {
		s.end(err)
		return
	}
	if c == transport.Data {
		s.net.opts.Loop.Post(func() { s.peer.backoff = 0 })
	}
	s.carry(c, conn)
}

// carry moves messages between conn and the loop until the session ends. It must not wait for the reader: the
// reader's goroutine may be running the loop, and a function on the loop may have called Sessions.Stop.
func (s *peerSession) carry(c transport.Class, conn Conn) {
	closed := make(chan struct{})
	context.AfterFunc(s.ctx, func() { conn.Close(); close(closed) })
	go func() { s.end(s.read(conn)) }()
	if err := s.write(c, conn); err != nil {
		s.end(err)
	}
	<-closed
}

// write sends queued messages until the session ends.
func (s *peerSession) write(c transport.Class, conn Conn) error {
	l := &s.mu.lines[c]
	direct, _ := conn.(Direct)
	var batch []transport.Message
	for {
		s.mu.Lock()
		batch, l.waiting = l.waiting, batch[:0]
		writing, ended, busy := len(batch) > 0 || l.unfinished, s.mu.ended, s.mu.busy
		l.direct, l.writing, l.unfinished = direct, writing, false
		s.mu.Unlock()
		if ended {
			s.peer.discard(batch)
			return nil
		}
		if !writing {
			select {
			case <-l.wake:
				if busy {
					runtime.Gosched() // goroutines that are ready to run add their messages to the frame
				}
				continue
			case <-s.ctx.Done():
				return nil
			}
		}
		// Send at least once: even an empty Send writes the rest of the loop's frame.
		for rest := batch; writing; writing = len(rest) > 0 {
			n, bytes := pack(rest)
			err := conn.Send(rest[:n])
			s.peer.queued.Add(-int64(bytes))
			rest = rest[n:]
			if err != nil {
				s.peer.discard(rest)
				return err
			}
		}
		clear(batch)
	}
}

// inboundBatch carries received messages to the loop. The loop owns it from the call of Loop.Enter
// until run puts it back into the reader's channel of free deliveries.
type inboundBatch struct {
	ms  []transport.Message
	run func() // on the loop
}

// maxSpare is the capacity of the largest array that a reader reuses.
const maxSpare = 256

// read brings incoming messages to the loop until the connection ends.
func (s *peerSession) read(conn Conn) error {
	free := make(chan *inboundBatch, framesAhead)
	for range framesAhead {
		d := new(inboundBatch)
		d.run = func() {
			s.deliver(d.ms)
			clear(d.ms)
			if cap(d.ms) > maxSpare {
				d.ms = nil
			}
			free <- d
		}
		free <- d
	}
	var spare []transport.Message
	for {
		ms, err := conn.Receive(spare)
		if err != nil {
			return err
		}
		if len(ms) == 0 {
			continue
		}
		select {
		case d := <-free:
			d.ms, spare = ms, d.ms
			s.net.opts.Loop.Enter(d.run)
		case <-s.ctx.Done():
			Release(ms)
			return Lost(s.ctx.Err())
		}
	}
}

// deliver passes messages to the handler, on the loop.
func (s *peerSession) deliver(ms []transport.Message) {
	s.count(ms)
	for i := range ms {
		if p := s.peer; p.closed || p.session != s || ms[i].Type == transport.TypeHello {
			ms[i].Release()
		} else {
			p.h.Receive(p, ms[i])
		}
	}
}

// end closes the session once and informs the loop.
func (s *peerSession) end(err error) {
	s.mu.Lock()
	if s.mu.ended {
		s.mu.Unlock()
		return
	}
	s.mu.ended = true
	var left []transport.Message
	for c := range s.mu.lines {
		left = append(left, s.mu.lines[c].waiting...)
		s.mu.lines[c].waiting = nil
	}
	s.mu.Unlock()
	s.cancel()
	s.peer.discard(left)
	if s.gone != nil {
		s.gone()
	}
	s.net.opts.Loop.Post(func() { s.peer.lost(s, err) })
}

// maxSessions is more than the nodes and gateways of the largest cluster.
const maxSessions = 4096

// Sessions groups the accepted connections of one listener into sessions.
type Sessions struct {
	net *Network
	h   transport.Handler

	mu      sync.Mutex
	stopped bool
	all     map[string]*peerSession
}

// Sessions returns the sessions of a new listener. h receives their messages.
func (n *Network) Sessions(h transport.Handler) *Sessions {
	return &Sessions{net: n, h: h, all: make(map[string]*peerSession)}
}

// Accept finds or creates the session of a connection from addr. The caller sends any error as the answer to
// the greeting: kind Denied if the dialler has reached the wrong cluster or node, and kind Unavailable if it
// may try again. Without an error, the caller accepts the greeting and must then call carry, even if the
// answer was lost. carry closes the connection and returns once the session has ended.
func (v *Sessions) Accept(g *Greeting, addr string) (carry func(Conn), err error) {
	if err := v.net.opts.Identity.Check(g.From, g.To); err != nil {
		return nil, err
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.all[g.Session]
	if v.stopped || s == nil && len(v.all) == maxSessions {
		return nil, block.Errorf(block.Unavailable, "shutting down, or there are too many sessions")
	}
	if s == nil {
		p := newPeer(v.net, v.h, addr)
		s = newSession(context.Background(), v.net, p, g.Session)
		s.gone = func() {
			v.mu.Lock()
			delete(v.all, g.Session)
			v.mu.Unlock()
		}
		v.all[g.Session] = s
		m := transport.Message{Type: transport.TypeHello, Header: transport.AppendHello(nil, g.From)}
		v.net.opts.Loop.Post(func() {
			p.session = s
			p.h.Receive(p, m)
		})
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.ended || s.mu.lines[g.Class].started {
		return nil, block.Errorf(block.Unavailable, "the session is over")
	}
	s.mu.lines[g.Class].started = true
	return func(conn Conn) { s.carry(g.Class, conn) }, nil
}

// Stop ends all sessions and accepts no new ones.
func (v *Sessions) Stop() {
	v.mu.Lock()
	v.stopped = true
	var all []*peerSession
	for _, s := range v.all {
		all = append(all, s)
	}
	v.mu.Unlock()
	for _, s := range all {
		s.end(block.Errorf(block.Unavailable, "this side stopped listening"))
	}
}
