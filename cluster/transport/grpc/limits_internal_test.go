package grpc

import (
	"context"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

type nobody struct{}

func (nobody) Receive(transport.Peer, transport.Message) {}
func (nobody) Closed(transport.Peer, error)              {}

// A stream without a hello ends, and a connection allows only a few streams. So a silent client
// cannot pile up goroutines and buffers.
func TestStreamsWithoutHelloEnd(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	port, err := accept.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	v := &streamService{sessions: link.New(link.Options{Loop: l}).Sessions(nobody{}),
		handshakeTime: time.Hour, idleTime: time.Hour, greetingTime: 100 * time.Millisecond}
	defer v.start(port, insecure.NewCredentials())()
	conn, err := grpc.NewClient(port.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var opened []grpc.ClientStream
	for range maxStreams {
		st, err := conn.NewStream(ctx, &streams[transport.Data], method(transport.Data))
		if err != nil {
			t.Fatal(err)
		}
		opened = append(opened, st)
	}
	// The next stream opens once one of these has ended.
	st, err := conn.NewStream(ctx, &streams[transport.Data], method(transport.Data))
	if err != nil {
		t.Fatal(err)
	}
	for _, st := range append(opened, st) {
		if err := st.RecvMsg(&codecFrame{}); status.Code(err) != codes.DeadlineExceeded || ctx.Err() != nil {
			t.Fatalf("a stream without a hello: %v", err)
		}
	}
}

// A connection without a stream ends, too.
func TestIdleConnectionsEnd(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	port, err := accept.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	v := &streamService{sessions: link.New(link.Options{Loop: l}).Sessions(nobody{}),
		handshakeTime: time.Hour, idleTime: 100 * time.Millisecond, greetingTime: time.Hour}
	defer v.start(port, insecure.NewCredentials())()
	closed := make(chan struct{}, 1)
	conn, err := grpc.NewClient(port.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(_ context.Context, addr string) (net.Conn, error) {
			nc, err := net.Dial("tcp", addr)
			return watched{nc, closed}, err
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	conn.Connect()
	select {
	case <-closed:
	case <-time.After(time.Minute):
		t.Fatalf("the connection is still %v", conn.GetState())
	}
}

// watched is a connection that signals when it is closed.
type watched struct {
	net.Conn
	closed chan<- struct{}
}

func (w watched) Close() error {
	select {
	case w.closed <- struct{}{}:
	default:
	}
	return w.Conn.Close()
}
