// Package transport carries messages between nodes, and between gateways and nodes. A message is a
// small encoded header and a few payload buffers. Payloads travel by reference within a process and
// as raw bytes in a frame between processes.
//
// There are three implementations: tcp (between processes, with grpc for older peers), inproc
// (within one process) and sim (a World with loss, delay and partitions). One conformance suite
// covers them all.
package transport

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// Limits of a message and of a frame. A frame that claims more is refused before anything is
// allocated for it.
const (
	// MaxHeaderBytes bounds a message's header.
	MaxHeaderBytes = 256 << 10
	// MaxPayloads bounds the payload buffers of one message.
	MaxPayloads = 256
	// MaxFrameBytes is the size at which a frame takes no more messages. A larger message (at most
	// one entry) travels in its own frame.
	MaxFrameBytes = 1 << 20
	// MaxQueueBytes bounds the messages queued for one peer. Beyond it Send refuses them: control
	// messages are dropped, and senders hold data back.
	MaxQueueBytes = 64 << 20
	// controlBytes is an extra allowance for control messages, so that votes and heartbeats
	// continue when data does not.
	controlBytes = 4 << 20
)

// Class keeps urgent traffic from waiting behind bulk data.
type Class uint8

const (
	// Control is for votes and heartbeats. It has its own connection.
	Control Class = iota
	// Data is for appends, client operations and everything else.
	Data
)

// QueueLimit returns the limit, in bytes, that Send applies to a message of this class. Send refuses the
// message if it would take the peer's queue, counting both classes, above the limit.
func (c Class) QueueLimit() int64 {
	if c == Control {
		return MaxQueueBytes + controlBytes
	}
	return MaxQueueBytes
}

// Type selects the receiver's decoder for the header. The values are sent over the network.
type Type uint8

// Message types. The sending packages define their headers.
const (
	TypeRaft      Type = 1  // raftgroup: one Raft message of one group, with the entries' payloads in order
	TypeHeartbeat Type = 2  // raftgroup: the heartbeats (or the answers) from one node to another, combined
	TypeRequest   Type = 3  // cluster/wire: a gateway's request
	TypeResponse  Type = 4  // cluster/wire: the answer
	TypeHello     Type = 5  // the first message of a connection: cluster id, sender
	TypeSpace     Type = 6  // cluster/node: how full the sender's disks are (S7)
	TypeCopy      Type = 7  // cluster/wire: a replica asks another one for its state (C3)
	TypeCopied    Type = 8  // cluster/wire: the answer
	TypeUsage     Type = 9  // cluster/node: what volumes with a quota use in groups that the sender leads
	TypeGivenUp   Type = 10 // cluster/node: a rescue has given up the receiver (C6)
	TypeWorking   Type = 17 // cluster/wire: the node still works on a request
	TypeLinks     Type = 18 // cluster/leaders: how the sender's links are (C11)
	TypeTrial     Type = 19 // cluster/node: a number and padding, to be sent back
	TypeEcho      Type = 20 // cluster/node: a trial on its way back
)

// Message is the unit of transfer. Send takes over one reference to each payload, and Receive passes
// one to the handler. Ownership of the header moves in the same way: the sender must not touch the
// header after Send, and the transport must not touch it after Receive.
type Message struct {
	Type     Type
	Header   []byte
	Payloads []*payload.Buf
}

// Release releases the payloads of a message that will not be sent.
func (m *Message) Release() {
	for _, p := range m.Payloads {
		p.Release()
	}
	m.Payloads = nil
}

// Bytes returns the size on the wire without framing.
func (m *Message) Bytes() int {
	n := len(m.Header)
	for _, p := range m.Payloads {
		n += p.Len()
	}
	return n
}

// Handler receives a peer's messages. Its methods are called on the loop of the Network.
type Handler interface {
	// Receive handles one message. Messages of the same peer and class arrive in the order they
	// were sent, or not at all.
	Receive(p Peer, m Message)
	// Closed reports that the connection is gone. Messages already sent may or may not have
	// arrived. On a dialled peer, the next Send dials again.
	Closed(p Peer, err error)
}

// Peer is one end of a connection.
type Peer interface {
	// Send queues m and never blocks. It is called on the loop. Messages are collected until the
	// end of the loop's turn and then travel in as few frames as possible. Send returns false if
	// the queue is full or the peer is closed; m was then released and will not arrive.
	Send(c Class, m Message) bool
	// QueuedBytes returns the size of the messages that were queued but not sent yet.
	QueuedBytes() int
	// Addr names the other end for logs. For a dialled peer it is the dialled address.
	Addr() string
	// Close drops the connection and its queue.
	Close()
}

// PacketCounter is a Peer, or its connection, that knows how the packets of class Data fare.
type PacketCounter interface {
	// Packets returns how many the current connection has sent, and had to send again; zeros if that is unknown.
	Packets() (sent, lost uint64)
}

// Network creates connections. An implementation belongs to one process and one Loop.
type Network interface {
	// Dial returns a peer for addr at once. The peer connects in the background, and reconnects
	// with backoff after a loss while there are messages to send, until ctx ends. A listener that
	// is not the given node refuses the connection. The address is then looked up again, since it
	// may lead to another node by now. Node 0 accepts any listener.
	Dial(ctx context.Context, node block.NodeID, addr string, h Handler) Peer
	// Listen accepts connections on addr. All accepted peers share h. The returned address has the
	// actual port. stop refuses new connections, closes the accepted ones and returns when no
	// handler is running.
	Listen(ctx context.Context, addr string, h Handler) (bound string, stop func(), err error)
}
