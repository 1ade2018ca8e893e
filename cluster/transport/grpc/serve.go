package grpc

import (
	"net"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/link"
	"firn.io/firn/internal/block"
)

// maxStreams bounds the streams of a connection. Firn's connections have one.
const maxStreams = 64

// streamService accepts the streams of one listener.
type streamService struct {
	sessions *link.Sessions
	// The limits for a handshake, for a connection without streams, and for a stream without a hello.
	handshakeTime, idleTime, greetingTime time.Duration
}

// Serve accepts connections on l and passes them to sessions until stop is called. The sessions must be
// stopped first, since stop waits for the streams.
func Serve(l net.Listener, creds credentials.TransportCredentials, sessions *link.Sessions) (stop func()) {
	return (&streamService{sessions, link.GreetingTime, link.GreetingTime, link.GreetingTime}).start(l, creds)
}

func (v *streamService) start(l net.Listener, creds credentials.TransportCredentials) (stop func()) {
	s := grpc.NewServer(
		grpc.Creds(creds),
		grpc.StaticStreamWindowSize(streamWindow), grpc.StaticConnWindowSize(connWindow),
		grpc.ReadBufferSize(bufferBytes), grpc.WriteBufferSize(bufferBytes),
		grpc.MaxRecvMsgSize(link.MaxFrameBytes), grpc.MaxSendMsgSize(link.MaxFrameBytes),
		grpc.WaitForHandlers(true), grpc.MaxConcurrentStreams(maxStreams), grpc.ConnectionTimeout(v.handshakeTime),
		grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionIdle: v.idleTime,
			Time: keepaliveAfter, Timeout: keepaliveTimeout}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: keepaliveAfter / 2,
			PermitWithoutStream: true}),
	)
	desc := grpc.ServiceDesc{ServiceName: serviceName, HandlerType: (*any)(nil)}
	for c := range streams {
		sd := streams[c]
		sd.Handler = func(_ any, st grpc.ServerStream) error { return v.serve(transport.Class(c), st) }
		desc.Streams = append(desc.Streams, sd)
	}
	s.RegisterService(&desc, v)
	served := make(chan struct{}) // closed when the listener's goroutine has ended
	go func() {
		defer close(served)
		// Serve returns when Stop is called; its error is of no use.
		_ = s.Serve(l)
	}()
	return func() { s.Stop(); <-served }
}

// serve runs one stream until its session ends.
func (v *streamService) serve(c transport.Class, st grpc.ServerStream) error {
	g, err := v.greeting(c, st)
	if err != nil {
		return err
	}
	addr := "unknown"
	if p, ok := grpcpeer.FromContext(st.Context()); ok {
		addr = p.Addr.String()
	}
	carry, err := v.sessions.Accept(g, addr)
	switch {
	case err == nil:
	case block.KindOf(err) == block.Denied:
		return status.Error(codes.PermissionDenied, err.Error())
	default:
		return status.Error(codes.Unavailable, err.Error())
	}
	_ = st.SendHeader(metadata.MD{}) // if the client is gone, the stream ends
	over := make(chan struct{})
	// The reader outlives this handler: RecvMsg ends with the stream.
	carry(&streamConn{stream: st, close: func() { close(over) }})
	<-over
	return status.Error(codes.Unavailable, "connection closed")
}

// greeting reads the first frame of a stream within a time limit, because an unidentified client
// occupies one of the connection's few streams.
func (v *streamService) greeting(c transport.Class, st grpc.ServerStream) (*link.Greeting, error) {
	var f codecFrame
	read := make(chan error, 1) // the reader outlives this handler: RecvMsg ends with the stream
	go func() { read <- st.RecvMsg(&f) }()
	timer := time.NewTimer(v.greetingTime)
	defer timer.Stop()
	select {
	case err := <-read:
		if err != nil {
			return nil, err
		}
	case <-timer.C:
		return nil, status.Errorf(codes.DeadlineExceeded, "no hello within %v", v.greetingTime)
	}
	defer link.Release(f.messages)
	if len(f.messages) != 1 || f.messages[0].Type != transport.TypeHello {
		return nil, status.Error(codes.InvalidArgument, "a connection starts with a hello")
	}
	hello, err := transport.DecodeHello(f.messages[0].Header)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	md, _ := metadata.FromIncomingContext(st.Context())
	id := md.Get(sessionKey)
	if len(id) != 1 || len(id[0]) > link.MaxSessionID {
		return nil, status.Error(codes.InvalidArgument, "a connection without a session")
	}
	var meant uint64 // the node that the dialler wants; 0 if it does not say
	if to := md.Get(nodeKey); len(to) == 1 {
		if meant, err = strconv.ParseUint(to[0], 10, 32); err != nil {
			return nil, status.Error(codes.InvalidArgument, "a connection to a node without a number")
		}
	}
	return &link.Greeting{From: hello, To: block.NodeID(meant), Session: id[0], Class: c}, nil
}
