// Package permit guards a server's API and its HTTP pages. It finds who calls, asks the authz.Guard for the right that
// the table gives the call, takes out of the answer what the caller may not see, and writes the audit log.
package permit

import (
	"context"
	"net"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
)

// Listener says which callers a Door expects.
type Listener int

// The listeners of the API.
const (
	OfGateway Listener = iota // --api of `firn gateway`, which other gateways call too
	OfServer                  // --api of `firn up`
	OfMembers                 // the port at which `firn up` serves other servers and enrolled clients
	OfHTTP                    // the REST API of the same process, whose callers all need a token
)

// Door guards one listener of the API. Its server needs Creds, Unary and Stream.
type Door struct {
	Guard *authz.Guard
	// Store is nil while the gateway waits for etcd.
	Store meta.Store
	// TLS is nil if the listener has none.
	TLS *certs.Certificates
	// Local finds the user behind an accepted socket. If it is nil, there are no local users.
	Local    func(net.Conn) authz.Principal
	Listener Listener
}

// connection is what the handshake has found out.
type connection struct {
	credentials.AuthInfo
	socket net.Conn
	local  authz.Principal
}

type doorCreds struct {
	credentials.TransportCredentials
	local func(net.Conn) authz.Principal
}

// Creds returns the credentials of the door's server.
func (d Door) Creds() credentials.TransportCredentials {
	return doorCreds{d.TLS.OptionalCreds(), d.Local}
}

// ServerHandshake implements credentials.TransportCredentials.
func (c doorCreds) ServerHandshake(nc net.Conn) (secured net.Conn, _ credentials.AuthInfo, err error) {
	conn := connection{socket: nc, local: authz.Principal{From: nc.RemoteAddr().String()}}
	if c.local != nil {
		conn.local = c.local(nc)
	}
	secured, conn.AuthInfo, err = c.TransportCredentials.ServerHandshake(nc)
	return secured, conn, err
}

// Clone implements credentials.TransportCredentials.
func (c doorCreds) Clone() credentials.TransportCredentials { return c }

var errNoProof = block.Errorf(block.Denied,
	"this needs a certificate that the cluster trusts, or a token: see `firn invite` and `firn login`")

// identify returns who makes a call. A token counts before a certificate, and that before the local user.
func (d Door) identify(ctx context.Context, conn connection) (authz.Principal, error) {
	from := conn.local.From
	if d.Listener == OfHTTP {
		value := func(key string) string { return strings.Join(metadata.ValueFromIncomingContext(ctx, key), ",") }
		return d.Guard.Policy().OfBearer(value("authorization"), value(authz.FromHeader)), nil
	}
	if header := metadata.ValueFromIncomingContext(ctx, "authorization"); len(header) > 0 {
		return d.Guard.Policy().OfBearer(header[0], from), nil
	}
	info, secured := conn.AuthInfo.(credentials.TLSInfo)
	if !secured {
		return conn.local, nil
	}
	who := d.Guard.OfTLS(&info.State, from)
	if len(info.State.VerifiedChains) == 0 {
		return who, errNoProof
	}
	if who.Builtin == "" && conn.local.Builtin != "" && d.TLS.IsOwn(info.State.VerifiedChains[0][0]) {
		who.Builtin = conn.local.Builtin // root can always get back in
	}
	return who, nil
}

// admit decides about a call, and returns the context for its handler. request is nil for a stream.
func (d Door) admit(ctx context.Context, method string, request any) (context.Context, *check, error) {
	var from peer.Peer
	if p, ok := peer.FromContext(ctx); ok {
		from = *p
	}
	conn, ok := from.AuthInfo.(connection)
	if !ok {
		return nil, nil, block.Errorf(block.Internal, "the API's server lacks the credentials of its door")
	}
	who, err := d.identify(ctx, conn)
	c := &check{door: d, method: method, socket: conn.socket, view: newView(ctx, d.Guard, d.Store, who)}
	if err != nil {
		c.refuse(err)
	} else {
		c.decide(request)
	}
	from.AuthInfo = conn.AuthInfo
	return c.confine(authz.With(peer.NewContext(ctx, &from), c.who)), c, c.refusal
}

// Unary is the door's interceptor for single calls.
func (d Door) Unary(ctx context.Context, request any, info *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	ctx, c, err := d.admit(ctx, info.FullMethod, request)
	if err != nil {
		return nil, err
	}
	finish := c.beginAudit(request)
	answer, err := handle(ctx, request)
	finish(answer, err)
	if err != nil {
		return nil, err
	}
	c.narrow(answer)
	if !changes(c.method) { // the caller must learn of a change in any case
		if c.review(); c.refusal != nil {
			return nil, c.refusal
		}
		if c.failure != nil && d.Store != nil && !c.row.withoutEtcd {
			return nil, c.failure
		}
	}
	return answer, nil
}

// reviewEvery is how often a stream's caller is checked for expiry.
const reviewEvery = time.Second

type admittedStream struct {
	grpc.ServerStream
	ctx context.Context
}

// Context implements grpc.ServerStream.
func (s admittedStream) Context() context.Context { return s.ctx }

// Stream is the door's interceptor for streams. It closes the connection of a caller that loses its right, since
// nothing else interrupts a handler that waits for a message.
func (d Door) Stream(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo,
	handle grpc.StreamHandler) error {
	changed := d.Guard.Changed()
	ctx, c, err := d.admit(stream.Context(), info.FullMethod, nil)
	if err != nil {
		return err
	}
	var watching sync.WaitGroup
	defer watching.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watching.Go(func() {
		for ; c.refusal == nil; c.review() {
			select {
			case <-ctx.Done():
				return
			case <-changed:
				changed = d.Guard.Changed()
			case <-time.After(reviewEvery):
			}
		}
		c.socket.Close()
	})
	return handle(server, admittedStream{stream, ctx})
}
