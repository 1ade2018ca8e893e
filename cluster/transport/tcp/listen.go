package tcp

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net"
	"sync"

	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/grpc"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/block"
)

// maxGreeting bounds the connections of a listener that have not sent a greeting yet. At the limit, a
// new connection evicts an arbitrary one of them. So idle connections cannot lock out real peers, which
// greet at once.
const maxGreeting = 1024

// http2Preface is how a connection of gRPC begins.
const http2Preface = "PRI "

// listener accepts the connections of one port.
type listener struct {
	net      *Network
	sessions *link.Sessions
	older    *handoffListener
	life     context.Context // ends when the listener stops

	mu       sync.Mutex
	stopped  bool
	greeting map[net.Conn]struct{}
	serving  sync.WaitGroup
}

// Listen implements transport.Network. stop waits for the connections but not for the loop, so it
// may be called on the loop.
func (n *Network) Listen(ctx context.Context, addr string, h transport.Handler) (string, func(), error) {
	port, err := accept.Listen(ctx, addr)
	if err != nil {
		return "", nil, block.Wrap(block.Unavailable, err, "listen on %s", addr)
	}
	life, end := context.WithCancel(context.Background())
	l := &listener{net: n, life: life, sessions: n.Sessions(h), greeting: make(map[net.Conn]struct{}),
		older: &handoffListener{addr: port.Addr(), conns: make(chan net.Conn), closed: make(chan struct{})}}
	// The listener terminates TLS, so gRPC gets plaintext.
	stopOlder := grpc.Serve(l.older, insecure.NewCredentials(), l.sessions)
	open := accept.New()
	accepting := make(chan struct{}) // closed when no more connections are accepted
	go func() {
		defer close(accepting)
		_ = open.Serve(port, n.opts.Log, l.serve) // it returns when open is closed
	}()
	return port.Addr().String(), func() {
		open.Close()
		<-accepting
		l.sessions.Stop()
		l.stop()
		stopOlder()
		end()
		l.serving.Wait()
	}, nil
}

// serve carries the frames of a connection, or hands it to gRPC.
func (l *listener) serve(raw net.Conn) {
	if !l.enter(raw) {
		raw.Close()
		return
	}
	defer l.serving.Done()
	limitUnacked(raw, l.net.unacked)
	ctx, cancel := context.WithTimeout(context.Background(), l.net.greetingTime)
	inTime := context.AfterFunc(ctx, func() { raw.Close() })
	next := l.greet(ctx, raw)
	inTime()
	cancel()
	l.mu.Lock()
	delete(l.greeting, raw)
	l.mu.Unlock()
	if next == nil {
		raw.Close()
		return
	}
	next()
}

// enter registers a new connection as awaiting its greeting, and evicts another such connection if there are
// already maxGreeting. It returns false if the listener has stopped.
func (l *listener) enter(raw net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.stopped {
		return false
	}
	if len(l.greeting) == maxGreeting {
		for other := range l.greeting {
			other.Close()
			delete(l.greeting, other)
			break
		}
	}
	l.greeting[raw] = struct{}{}
	l.serving.Add(1)
	return true
}

// stop closes the connections that belong to no session.
func (l *listener) stop() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stopped = true
	for raw := range l.greeting {
		raw.Close()
	}
}

// greet finds out who has connected. It returns the function that serves the connection from then on, or nil
// if the connection must be closed. Unknown clients are not logged, since every port scan would show up.
func (l *listener) greet(ctx context.Context, raw net.Conn) (next func()) {
	stream := raw
	if l.net.opts.TLS != nil {
		config := l.net.opts.TLS().Clone()
		config.NextProtos = []string{framesProtocol, http2Protocol}
		t := tls.Server(raw, config)
		if t.HandshakeContext(ctx) != nil {
			return nil
		}
		stream = t
	}
	var first [len(link.Magic)]byte
	if _, err := io.ReadFull(stream, first[:]); err != nil {
		return nil
	}
	all := io.MultiReader(bytes.NewReader(first[:]), stream)
	if string(first[:]) == http2Preface {
		open, closed := context.WithCancel(l.life)
		if l.admit(open, raw, stream) != nil {
			closed()
			return nil
		}
		return func() { l.older.take(&replayConn{stream, all, closed}) }
	}
	ms, err := link.ReadFrame(all, greetingLimits)
	if err != nil {
		return nil
	}
	var carry func(link.Conn)
	open, closed := context.WithCancel(l.life)
	g, err := decodeGreeting(ms)
	if err == nil {
		err = l.admit(open, raw, stream)
	}
	if err == nil {
		carry, err = l.sessions.Accept(g, raw.RemoteAddr().String())
	}
	c := newConn(raw, stream, l.net.beat)
	answer := transport.Message{Type: transport.TypeHello, Header: appendResponse(nil, err)}
	_ = c.Send([]transport.Message{answer}) // if the other side is gone, the reader finds out
	if err != nil {
		c.Close()
		closed()
		return nil
	}
	return func() {
		defer closed()
		carry(l.net.upgrade(c, g, link.Remote{Node: g.From.Node, Addr: raw.RemoteAddr().String()}))
	}
}

// admit asks Options.Admit about a connection, and lets it watch the connection until open ends.
func (l *listener) admit(open context.Context, raw, stream net.Conn) error {
	if l.net.opts.Admit == nil {
		return nil
	}
	var state *tls.ConnectionState
	if t, ok := stream.(*tls.Conn); ok {
		state = new(t.ConnectionState())
	}
	hold, err := l.net.opts.Admit(raw, state)
	if err == nil {
		l.serving.Go(func() {
			if hold(open) {
				raw.Close()
			}
		})
	}
	return err
}

// replayConn is a connection whose first bytes were read already.
type replayConn struct {
	net.Conn
	all    io.Reader
	closed func()
}

// Close implements net.Conn.
func (r *replayConn) Close() error {
	r.closed()
	return r.Conn.Close()
}

// Read implements net.Conn.
func (r *replayConn) Read(p []byte) (int, error) { return r.all.Read(p) }

// handoffListener is a net.Listener of connections that another listener has accepted.
type handoffListener struct {
	addr   net.Addr
	conns  chan net.Conn
	once   sync.Once
	closed chan struct{}
}

func (h *handoffListener) take(nc net.Conn) {
	select {
	case h.conns <- nc:
	case <-h.closed:
		nc.Close()
	}
}

// Accept implements net.Listener.
func (h *handoffListener) Accept() (net.Conn, error) {
	select {
	case nc := <-h.conns:
		return nc, nil
	case <-h.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (h *handoffListener) Close() error {
	h.once.Do(func() { close(h.closed) })
	return nil
}

// Addr implements net.Listener.
func (h *handoffListener) Addr() net.Addr { return h.addr }
