// Package inproc is the transport between the roles of one process. Messages pass from loop to loop
// by reference, without copies of headers or payloads. A Carrier delivers them. The simulator's
// network is the same code with another Carrier.
package inproc

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Carrier delivers messages from one end of a connection to the loop of the other.
type Carrier interface {
	// Connect opens a route for a new connection. It returns nil if the two ends cannot reach each
	// other now.
	Connect(from, to *Network, r Resets) Route
}

// Resets let a carrier break a connection, as a TCP reset does. Each function must be called on the
// loop of its side. Calling it late or twice is harmless.
type Resets struct {
	Dialler, Accepter func()
}

// Route carries the messages of one connection, in both directions. Deliveries with the same
// destination and class happen in call order, or not at all.
type Route interface {
	// Carry runs deliver on the loop of network to, or runs drop (anywhere, at any time) if the
	// message is lost. urgent marks a message that opens or closes a connection. Such a message is
	// delivered before everything sent later, and is lost only if the whole connection is.
	Carry(to *Network, c transport.Class, bytes int, urgent bool, deliver, drop func())
}

// Duplicator is a Route that may deliver a message a second time, later and even after the
// connection has ended. This models a request that was repeated on another connection while the
// first copy was still unread in a socket. A transport itself never reorders like this, but its
// users must not depend on that.
type Duplicator interface {
	// Late returns how to deliver the second copy, or nil if there is none.
	Late(to *Network, c transport.Class) (carry func(deliver, drop func()))
}

// Fabric is the set of addresses that the networks of one process can reach.
type Fabric struct {
	carrier Carrier

	mu struct {
		sync.Mutex
		listeners map[string]*listener
		ports     int
	}
}

// NewFabric returns an empty fabric. A nil carrier delivers at once.
func NewFabric(c Carrier) *Fabric {
	if c == nil {
		c = directCarrier{}
	}
	f := &Fabric{carrier: c}
	f.mu.listeners = make(map[string]*listener)
	return f
}

// directCarrier is the default Carrier, which delivers at once. It also serves as the Route between
// networks a and b.
type directCarrier struct{ a, b *Network }

func (directCarrier) Connect(from, to *Network, _ Resets) Route { return directCarrier{from, to} }

func (d directCarrier) Carry(to *Network, _ transport.Class, _ int, _ bool, deliver, _ func()) {
	from := d.a
	if from == to {
		from = d.b
	}
	from.loop.Pass(to.loop, deliver)
}

// Network is one role's view of the fabric. It implements transport.Network.
type Network struct {
	fabric *Fabric
	loop   loop.Loop
	id     transport.Identity
	name   string
}

// Network returns a network for the role that runs on l. Carriers and logs use the name.
func (f *Fabric) Network(name string, l loop.Loop, id transport.Identity) *Network {
	return &Network{fabric: f, loop: l, id: id, name: name}
}

// Name returns the name given to Fabric.Network.
func (n *Network) Name() string { return n.name }

// Loop returns the network's loop.
func (n *Network) Loop() loop.Loop { return n.loop }

type listener struct {
	net     *Network
	addr    string
	h       transport.Handler
	stopped bool       // used on the loop
	ends    []*connEnd // accepted ends; used on the loop
}

// Listen implements transport.Network. If addr is empty or ends in ":0", Listen appends a unique number to it.
func (n *Network) Listen(_ context.Context, addr string, h transport.Handler) (string, func(), error) {
	f := n.fabric
	f.mu.Lock()
	defer f.mu.Unlock()
	bound := addr
	if l := len(addr); l == 0 || l >= 2 && addr[l-2:] == ":0" {
		f.mu.ports++
		bound = fmt.Sprintf("%s%d", addr, f.mu.ports)
	}
	if f.mu.listeners[bound] != nil {
		return "", nil, block.Errorf(block.Busy, "listen on %s: the address is in use", bound)
	}
	l := &listener{net: n, addr: bound, h: h}
	f.mu.listeners[bound] = l
	return bound, func() {
		f.mu.Lock()
		if f.mu.listeners[bound] == l {
			delete(f.mu.listeners, bound)
		}
		f.mu.Unlock()
		n.loop.Post(l.stop)
	}, nil
}

func (l *listener) stop() {
	l.stopped = true
	ends := l.ends
	l.ends = nil
	for _, e := range ends {
		e.shut(nil)
	}
}

// Remove deletes a network's listeners without notice, as a crash of its process would.
func (f *Fabric) Remove(n *Network) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for addr, l := range f.mu.listeners {
		if l.net == n {
			delete(f.mu.listeners, addr)
		}
	}
}

// Dial implements transport.Network.
func (n *Network) Dial(ctx context.Context, node block.NodeID, addr string, h transport.Handler) transport.Peer {
	return &connEnd{net: n, h: h, node: node, addr: addr, ctx: ctx, dialled: true}
}

// conn joins two ends. Each end's field is used on that end's loop.
type conn struct {
	route    Route
	dialled  *connEnd
	accepted *connEnd
}

// connEnd is one side of a connection. All fields except queued are used only on its loop.
type connEnd struct {
	net     *Network
	h       transport.Handler
	node    block.NodeID // the dialled node; 0: any
	addr    string
	ctx     context.Context // the dialler's; nil for an accepted end
	dialled bool
	owner   *listener // for an accepted end

	conn   *conn // nil while not connected
	out    [2][]transport.Message
	due    bool // a flush is due at the end of the turn
	closed bool
	queued atomic.Int64 // bytes sent and not delivered
}

// Addr implements transport.Peer.
func (e *connEnd) Addr() string { return e.addr }

// QueuedBytes implements transport.Peer.
func (e *connEnd) QueuedBytes() int { return int(e.queued.Load()) }

// Send implements transport.Peer.
func (e *connEnd) Send(c transport.Class, m transport.Message) bool {
	n := int64(m.Bytes())
	if e.closed || e.ctx != nil && e.ctx.Err() != nil || e.queued.Load()+n > c.QueueLimit() {
		m.Release()
		return false
	}
	e.queued.Add(n)
	e.out[c] = append(e.out[c], m)
	if !e.due {
		e.due = true
		e.net.loop.Defer(e.flush)
	}
	return true
}

func (e *connEnd) flush() {
	e.due = false
	if e.closed {
		e.drop()
		return
	}
	if e.conn == nil && !e.connect() {
		return
	}
	c := e.conn
	for class, ms := range e.out {
		if len(ms) == 0 {
			continue
		}
		e.out[class] = nil
		bytes := 0
		for i := range ms {
			bytes += ms[i].Bytes()
		}
		sent := func() { e.queued.Add(-int64(bytes)) }
		release := func() {
			sent()
			for i := range ms {
				ms[i].Release()
			}
		}
		peer := c.far(e)
		if d, ok := c.route.(Duplicator); ok {
			c.repeat(d, peer, transport.Class(class), ms)
		}
		c.route.Carry(peer.net, transport.Class(class), bytes, false, func() {
			if peer.conn != c || peer.closed {
				release()
				return
			}
			sent()
			for i := range ms {
				if peer.closed {
					ms[i].Release()
					continue
				}
				peer.h.Receive(peer, ms[i])
			}
		}, release)
	}
}

// repeat delivers a second copy of ms later, if d asks for one. If the connection is gone by then, answers to
// the copies are lost.
func (c *conn) repeat(d Duplicator, peer *connEnd, class transport.Class, ms []transport.Message) {
	carry := d.Late(peer.net, class)
	if carry == nil {
		return
	}
	var copies []transport.Message
	for _, m := range ms {
		if m.Type == transport.TypeHello {
			continue
		}
		m.Header = bytes.Clone(m.Header)
		m.Payloads = slices.Clone(m.Payloads)
		for _, p := range m.Payloads {
			p.Retain()
		}
		copies = append(copies, m)
	}
	release := func() {
		for i := range copies {
			copies[i].Release()
		}
	}
	carry(func() {
		for _, m := range copies {
			peer.h.Receive(peer, m)
		}
	}, release)
}

// far returns the end opposite e.
func (c *conn) far(e *connEnd) *connEnd {
	if e == c.dialled {
		return c.accepted
	}
	return c.dialled
}

// connect opens a connection. The far side learns of it before any message arrives.
func (e *connEnd) connect() bool {
	f := e.net.fabric
	f.mu.Lock()
	l := f.mu.listeners[e.addr]
	f.mu.Unlock()
	if l == nil {
		e.lost(block.Errorf(block.Unavailable, "connect to %s: nobody listens there", e.addr))
		return false
	}
	c := &conn{dialled: e, accepted: &connEnd{net: l.net, h: l.h, addr: e.net.name, owner: l}}
	reset := func(e *connEnd) func() {
		return func() {
			if e.conn == c {
				e.lost(block.Errorf(block.Unavailable, "connection with %s reset", e.addr))
			}
		}
	}
	route := f.carrier.Connect(e.net, l.net, Resets{Dialler: reset(e), Accepter: reset(c.accepted)})
	if route == nil {
		route = lostRoute{}
	}
	e.conn, c.route = c, route
	hello := e.net.id.Hello
	route.Carry(l.net, transport.Control, 0, true, func() { l.accept(c, hello) }, func() {})
	return true
}

// lostRoute is the route of a connection that was never established.
type lostRoute struct{}

func (lostRoute) Carry(_ *Network, _ transport.Class, _ int, _ bool, _, drop func()) { drop() }

func (l *listener) accept(c *conn, hello transport.Hello) {
	err := l.net.id.Check(hello, c.dialled.node)
	if l.stopped {
		err = block.Errorf(block.Unavailable, "%s no longer listens", l.addr)
	}
	if err != nil {
		c.notify(c.dialled, err)
		return
	}
	c.accepted.conn = c
	l.ends = append(l.ends, c.accepted)
	c.accepted.h.Receive(c.accepted, transport.Message{Type: transport.TypeHello,
		Header: transport.AppendHello(nil, hello)})
}

// notify informs the far end that the connection is gone.
func (c *conn) notify(far *connEnd, err error) {
	c.route.Carry(far.net, transport.Data, 0, true, func() {
		if far.conn == c {
			far.lost(err)
		}
	}, func() {})
}

// Close implements transport.Peer.
func (e *connEnd) Close() {
	if !e.closed {
		e.shut(block.Errorf(block.Unavailable, "%s closed the connection", e.net.name))
	}
}

// shut ends e permanently and informs the other side.
func (e *connEnd) shut(why error) {
	if e.closed {
		return
	}
	e.closed = true
	e.drop()
	if why == nil {
		why = block.Errorf(block.Unavailable, "%s shut down", e.net.name)
	}
	if c := e.conn; c != nil {
		c.notify(c.far(e), why)
	}
	e.conn = nil
}

// lost records that the connection is gone. A dialled end reconnects with its next Send.
func (e *connEnd) lost(err error) {
	if e.closed {
		return
	}
	e.conn = nil
	e.drop()
	if !e.dialled {
		e.closed = true
		for i, o := range e.owner.ends {
			if o == e {
				e.owner.ends = append(e.owner.ends[:i], e.owner.ends[i+1:]...)
				break
			}
		}
	}
	e.h.Closed(e, err)
}

func (e *connEnd) drop() {
	for class, ms := range e.out {
		for i := range ms {
			e.queued.Add(-int64(ms[i].Bytes()))
			ms[i].Release()
		}
		e.out[class] = nil
	}
}
