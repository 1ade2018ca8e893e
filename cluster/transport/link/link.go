// Package link has the code shared by all transports between processes: frames, peers with their
// queues, and sessions. A session carries the frames of a peer over up to two connections: one for data
// and one for votes and heartbeats. Packages tcp and grpc make the connections.
//
// The package runs its own goroutines. They reach the Loop only by posting functions, and the Loop
// reaches them only through queued messages.
package link

import (
	"context"
	"errors"
	"io"
	"time"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Conn is one connection that both sides have accepted. One goroutine sends and another one
// receives. All errors have a kind.
type Conn interface {
	// Send writes one frame. It takes over the caller's references to the payloads.
	Send(ms []transport.Message) error
	// Receive returns the messages of the next frame, and perhaps of some that follow it. It may reuse the
	// backing array of the slice spare for the result.
	Receive(spare []transport.Message) ([]transport.Message, error)
	// Close ends Send and Receive. It is called once and does not wait.
	Close()
}

// Direct is a Conn that a loop can write to itself, which saves waking the writer.
type Direct interface {
	// TrySend is like Send, but never waits. If taken is false, it wrote nothing and left ms untouched. If
	// taken is true but finished is false, it wrote only a part of the frame. The next Send then writes the
	// rest first, even if that Send has no messages of its own.
	TrySend(ms []transport.Message) (taken, finished bool)
}

// Stream is a connection that an Upgrade can build on. Several goroutines may call Send and Close, and Receive
// never returns a part of a frame.
type Stream interface {
	Conn
	Direct
}

// Remote describes the other side of a connection.
type Remote struct {
	// Node is 0 if the other side is no node, or may be any.
	Node block.NodeID
	Addr string
	// Dialled is true if this side has opened the connection.
	Dialled bool
}

// Upgrade returns, at once, a connection that owns s. It may talk to the Upgrade of the other side in messages of
// TypeHello, which a side without one ignores.
type Upgrade func(s Stream, r Remote) Conn

// Greeting is what the dialling side says before a connection is used.
type Greeting struct {
	From transport.Hello
	// To is the node that the dialler wants; 0: any.
	To block.NodeID
	// Session is the same for the connections of one session.
	Session string
	Class   transport.Class
}

// MaxSessionID bounds the length of Greeting.Session.
const MaxSessionID = 64

// Options configure a Network.
type Options struct {
	Loop     loop.Loop
	Identity transport.Identity
	// Dial connects to addr. It returns once the other side has accepted the greeting.
	Dial func(ctx context.Context, addr string, g *Greeting) (Conn, error)
}

// Network makes peers and accepts sessions. It is the part of a transport.Network that does not
// depend on how the connections are made.
type Network struct{ opts Options }

// New returns a network without any connection.
func New(o Options) *Network { return &Network{o} }

// Dial implements transport.Network.
func (n *Network) Dial(ctx context.Context, node block.NodeID, addr string, h transport.Handler) transport.Peer {
	p := newPeer(n, h, addr)
	p.node, p.ctx, p.dialled = node, ctx, true
	return p
}

const (
	// DialTime bounds the wait for a TCP connection.
	DialTime = 2 * time.Second
	// GreetingTime bounds the time until a new connection is accepted, in case the other side is
	// foreign or stuck.
	GreetingTime = 5 * time.Second
)

// Lost returns the error of a connection that was lost because of err.
func Lost(err error) error {
	if errors.Is(err, io.EOF) {
		return block.Errorf(block.Unavailable, "the other side closed the connection")
	}
	return block.Errorf(block.Unavailable, "connection lost: %v", err)
}
