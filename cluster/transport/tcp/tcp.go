// Package tcp is the transport between processes: frames over plain TCP or TLS. Each peer has two
// connections, one for data and one for votes and heartbeats. The same port takes the gRPC streams
// of older builds, and an older peer is dialled by gRPC. docs/internals/protocol/transport.md says how each
// side recognizes the other.
package tcp

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"syscall"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/grpc"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Options configure a Network.
type Options struct {
	Loop     loop.Loop
	Identity transport.Identity
	// TLS returns the configuration for the next connection, for either side. Nil means plaintext.
	TLS func() *tls.Config
	// Upgrade, if set, wraps each data connection whose greeting was accepted.
	Upgrade link.Upgrade
	// Admit, if set, decides about each connection to a listener.
	Admit Admit
	// Log may be nil.
	Log *slog.Logger
}

// Admit may refuse a connection. state is nil without TLS. hold runs beside an admitted connection until its context
// ends, and closes the connection by returning true.
type Admit func(raw net.Conn, state *tls.ConnectionState) (hold func(context.Context) bool, err error)

// Network implements transport.Network.
type Network struct {
	*link.Network
	opts Options
	// These equal the constants GreetingTime, beatTime and unackedTime, except in tests.
	greetingTime, beat, unacked time.Duration
	// dialOlder is grpc.Dial, except in tests.
	dialOlder func(context.Context, credentials.TransportCredentials, string, *link.Greeting) (link.Conn, error)
}

// New returns a network. It opens no connection until it dials or listens.
func New(o Options) *Network {
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	n := &Network{opts: o, greetingTime: link.GreetingTime, beat: beatTime, unacked: unackedTime,
		dialOlder: grpc.Dial}
	n.Network = link.New(link.Options{Loop: o.Loop, Identity: o.Identity, Dial: n.dial})
	return n
}

// The protocols that TLS chooses from (ALPN). Older builds know only http2Protocol.
const (
	framesProtocol = "firn-frames"
	http2Protocol  = "h2"
)

// errOlder means that the other side knows only gRPC.
var errOlder = errors.New("the other side speaks HTTP/2")

// dial opens a connection to addr. It detects an older peer anew for each connection, so it notices
// when the peer is upgraded.
func (n *Network) dial(ctx context.Context, addr string, g *link.Greeting) (link.Conn, error) {
	c, err := n.greet(ctx, addr, g)
	if errors.Is(err, errOlder) {
		creds := insecure.NewCredentials()
		if n.opts.TLS != nil {
			creds = credentials.NewTLS(n.opts.TLS())
		}
		return n.dialOlder(ctx, creds, addr, g)
	}
	if err != nil {
		return nil, err
	}
	return n.upgrade(c, g, link.Remote{Node: g.To, Addr: addr, Dialled: true}), nil
}

func (n *Network) upgrade(c *conn, g *link.Greeting, r link.Remote) link.Conn {
	if n.opts.Upgrade == nil || g.Class != transport.Data {
		return c
	}
	return n.opts.Upgrade(c, r)
}

// greet opens a connection that carries frames. The error is errOlder only if the other side has
// said so: a peer that is away, slow or busy is not taken for an older one.
func (n *Network) greet(ctx context.Context, addr string, g *link.Greeting) (*conn, error) {
	limited, cancel := context.WithTimeoutCause(ctx, n.greetingTime, fmt.Errorf("no answer within %v", n.greetingTime))
	defer cancel()
	d := net.Dialer{Timeout: link.DialTime}
	raw, err := d.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, link.Lost(err)
	}
	limitUnacked(raw, n.unacked)
	inTime := context.AfterFunc(limited, func() { raw.Close() })
	c, err := n.introduce(limited, raw, addr, g)
	if !inTime() || limited.Err() != nil { // TLS may notice the end first
		if err == nil {
			c.Close()
		}
		err = link.Lost(context.Cause(limited))
	}
	if err != nil {
		raw.Close()
		return nil, err
	}
	return c, nil
}

// introduce greets the other side and reads its answer.
func (n *Network) introduce(ctx context.Context, raw net.Conn, addr string, g *link.Greeting) (_ *conn, err error) {
	stream := raw
	if n.opts.TLS != nil {
		config := n.opts.TLS().Clone()
		config.NextProtos = []string{framesProtocol, http2Protocol}
		if config.ServerName, _, err = net.SplitHostPort(addr); err != nil {
			return nil, link.Lost(err)
		}
		t := tls.Client(raw, config)
		if err := t.HandshakeContext(ctx); err != nil {
			return nil, noResponse(err)
		}
		if t.ConnectionState().NegotiatedProtocol != framesProtocol {
			return nil, errOlder
		}
		stream = t
	}
	c := newConn(raw, stream, n.beat)
	defer func() {
		if err != nil {
			c.Close()
		}
	}()
	hello := transport.Message{Type: transport.TypeHello, Header: appendGreeting(nil, g)}
	if err := c.Send([]transport.Message{hello}); err != nil {
		return nil, err
	}
	first, err := c.in.Peek(len(link.Magic))
	if err != nil {
		return nil, noResponse(err)
	}
	if isSettings(first) {
		return nil, errOlder
	}
	ms, err := link.ReadFrame(c.in, greetingLimits)
	if err != nil {
		return nil, noResponse(err)
	}
	if err := decodeResponse(ms); err != nil {
		return nil, err
	}
	return c, nil
}

// noResponse returns the error for a greeting that got no valid answer because of err. If the other
// side hung up or sent something else, it probably did not understand the greeting.
func noResponse(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || block.KindOf(err) == block.Invalid {
		err = errors.New("the other side did not answer the greeting: is TLS on at one end only?")
	}
	return link.Lost(err)
}

// isSettings reports whether first begins a SETTINGS frame: 3 bytes of length, type 4. An HTTP/2
// server sends that before it reads anything, so older builds answer any greeting with it.
func isSettings(first []byte) bool { return first[0] == 0 && first[1] == 0 && first[3] == 4 }
