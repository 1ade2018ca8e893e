// Package grpc carries frames in gRPC streams, as the release e341eb7 does. Package tcp uses it
// only for peers of that release, so the code is small rather than fast. Tests use its Network as
// such a peer.
package grpc

import (
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Flow-control windows and buffers. They are fixed, because gRPC's bandwidth estimator would cost a ping per read.
const (
	streamWindow = 8 << 20
	connWindow   = 16 << 20
	bufferBytes  = 256 << 10
)

const (
	keepaliveAfter   = 10 * time.Second
	keepaliveTimeout = 3 * time.Second
)

// Options configure a Network.
type Options struct {
	Loop     loop.Loop
	Identity transport.Identity
	// Creds secure listeners and connections. Nil means plaintext.
	Creds credentials.TransportCredentials
}

// Network implements transport.Network like the releases that know only gRPC.
type Network struct {
	*link.Network
	creds credentials.TransportCredentials
}

// New returns a network. It opens no connection until it dials or listens.
func New(o Options) *Network {
	if o.Creds == nil {
		o.Creds = insecure.NewCredentials()
	}
	return &Network{link.New(link.Options{Loop: o.Loop, Identity: o.Identity,
		Dial: func(ctx context.Context, addr string, g *link.Greeting) (link.Conn, error) {
			return Dial(ctx, o.Creds, addr, g)
		}}), o.Creds}
}

// Listen implements transport.Network.
func (n *Network) Listen(ctx context.Context, addr string, h transport.Handler) (string, func(), error) {
	l, err := accept.Listen(ctx, addr)
	if err != nil {
		return "", nil, block.Wrap(block.Unavailable, err, "listen on %s", addr)
	}
	sessions := n.Sessions(h)
	stop := Serve(l, n.creds, sessions)
	return l.Addr().String(), func() { sessions.Stop(); stop() }, nil
}

// The streams of the service, by class.
var streams = [2]grpc.StreamDesc{
	transport.Control: {StreamName: "Control", ServerStreams: true, ClientStreams: true},
	transport.Data:    {StreamName: "Data", ServerStreams: true, ClientStreams: true},
}

const serviceName = "firn.Transport"

func method(c transport.Class) string { return "/" + serviceName + "/" + streams[c].StreamName }

// Metadata of a stream.
const (
	// sessionKey connects the two streams of a peer.
	sessionKey = "firn-session"
	// nodeKey names the node that the dialler wants. Some builds neither send nor read it: they
	// accept any node.
	nodeKey = "firn-node"
)

// Dial opens a connection to addr, and a stream on it.
func Dial(ctx context.Context, creds credentials.TransportCredentials, addr string, g *link.Greeting) (link.Conn,
	error) {
	cc, err := grpc.NewClient("passthrough:///"+addr,
		grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			d := net.Dialer{Timeout: link.DialTime}
			return d.DialContext(ctx, "tcp", addr)
		}),
		grpc.WithStaticStreamWindowSize(streamWindow), grpc.WithStaticConnWindowSize(connWindow),
		grpc.WithReadBufferSize(bufferBytes), grpc.WithWriteBufferSize(bufferBytes),
		grpc.WithDisableServiceConfig(), grpc.WithNoProxy(),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveAfter, Timeout: keepaliveTimeout}),
		grpc.WithDefaultCallOptions(
			grpc.CallContentSubtype(codecName),
			grpc.MaxCallRecvMsgSize(link.MaxFrameBytes), grpc.MaxCallSendMsgSize(link.MaxFrameBytes)),
	)
	if err != nil {
		return nil, translate(err)
	}
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(ctx, sessionKey, g.Session, nodeKey,
		strconv.FormatUint(uint64(g.To), 10)))
	c := &streamConn{close: func() { cancel(); cc.Close() }}
	st, err := cc.NewStream(ctx, &streams[g.Class], method(g.Class))
	if err == nil {
		c.stream = st
		err = greet(st, g)
	}
	if err != nil {
		c.Close()
		return nil, translate(err)
	}
	return c, nil
}

// greet sends the hello. The server accepts it by sending the stream's header.
func greet(st grpc.ClientStream, g *link.Greeting) error {
	hello := transport.Message{Type: transport.TypeHello, Header: transport.AppendHello(nil, g.From)}
	// io.EOF only means that the stream has ended. RecvMsg returns the reason.
	if err := st.SendMsg(&codecFrame{[]transport.Message{hello}}); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if md, err := st.Header(); md != nil || err != nil {
		return err
	}
	return st.RecvMsg(&codecFrame{})
}

type frameStream interface {
	SendMsg(any) error
	RecvMsg(any) error
}

// streamConn implements link.Conn.
type streamConn struct {
	stream frameStream
	close  func()
}

// Send implements link.Conn.
func (c *streamConn) Send(ms []transport.Message) error {
	defer link.Release(ms)
	if err := c.stream.SendMsg(&codecFrame{ms}); err != nil {
		return translate(err)
	}
	return nil
}

// Receive implements link.Conn.
func (c *streamConn) Receive([]transport.Message) ([]transport.Message, error) {
	f := &codecFrame{}
	if err := c.stream.RecvMsg(f); err != nil {
		return nil, translate(err)
	}
	return f.messages, nil
}

// Close implements link.Conn.
func (c *streamConn) Close() { c.close() }

// translate gives a gRPC error a kind.
func translate(err error) error {
	switch status.Code(err) {
	case codes.PermissionDenied, codes.Unauthenticated:
		return block.Errorf(block.Denied, "%s", status.Convert(err).Message())
	case codes.Unimplemented:
		return block.Wrap(block.Unsupported, err, "the other side does not speak Firn's protocol")
	}
	if errors.Is(err, io.EOF) {
		return link.Lost(err)
	}
	// For a failed dial, gRPC puts generic prefixes before the reason.
	why := status.Convert(err).Message()
	for _, what := range []string{"connection error: desc = ", "transport: "} {
		why = strings.Trim(strings.TrimPrefix(why, what), `"`)
	}
	return link.Lost(errors.New(why))
}
