package node

import (
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// sharded reports whether each disk has a loop of its own. The package comment says what each loop may
// change.
func (n *Node) sharded() bool { return n.cfg.Wire != nil }

// onNodeLoop runs fn on the node's loop. It may be called on any loop of the node.
func (n *Node) onNodeLoop(fn func()) {
	if n.sharded() {
		n.loop.Post(fn)
		return
	}
	fn()
}

// nodeErr wraps the callback done. The wrapper may be called on a disk's loop, and runs the callback on
// the node's loop.
func (n *Node) nodeErr(done func(error)) func(error) {
	return func(err error) { n.onNodeLoop(func() { done(err) }) }
}

// serve runs a blocking function on the disk's workers, and then calls the callback done on the disk's
// loop. The disk stays open until the callback has run.
func (d *disk) serve(class loop.Class, work, done func()) {
	d.loading++
	d.loop.Do(class, work, func() {
		done()
		d.ended()
	})
}

// work runs a blocking function on the disk's workers, and then calls the callback done on the node's loop.
// The disk stays open until the callback has run.
func (d *disk) work(class loop.Class, work, done func()) {
	d.loading++
	d.aside(class, work, func() {
		done()
		d.ended()
	})
}

// Load runs a blocking read of the disk, in the same way as disk.work.
func (d *disk) Load(read, done func()) { d.work(loop.DiskRead, read, done) }

// aside is like disk.work, but does not keep the disk open until the callback has run.
func (d *disk) aside(class loop.Class, work, done func()) {
	d.loop.Do(class, work, func() { d.node.onNodeLoop(done) })
}

// ended is called when work on the disk has ended.
func (d *disk) ended() {
	if d.loading--; d.loading == 0 && d.loaded != nil {
		d.node.onNodeLoop(d.unused)
	}
}

// unused calls the d.loaded callback, once, if no job is using the disk. It runs on the node's loop.
func (d *disk) unused() {
	if loaded := d.loaded; d.loading == 0 && loaded != nil {
		d.loaded = nil
		loaded()
	}
}

// passRaft passes a Raft message or heartbeat to the loops of the disks that hold its groups' replicas.
func (n *Node) passRaft(from block.NodeID, m transport.Message) {
	if m.Type == transport.TypeHeartbeat { // covers many groups; each host picks out its own
		m.Release() // a heartbeat has no payloads
		for _, d := range n.disks {
			n.cfg.Wire.Pass(d.loop, func() { d.host.Receive(from, m) })
		}
		return
	}
	rep := n.replicas[raftgroup.GroupOf(m.Header)]
	if rep == nil {
		m.Release()
		return
	}
	n.cfg.Wire.Pass(rep.disk.loop, func() { rep.disk.host.Receive(from, m) })
}

// passRequest passes a gateway's request to the loop that answers it.
func (n *Node) passRequest(p transport.Peer, m transport.Message) {
	rep := n.replicas[wire.GroupOf(m.Header)]
	if rep == nil {
		n.loop.Post(func() { n.request(nil, p, m) })
		return
	}
	d, bytes := rep.disk, int64(m.Bytes())
	if waiting := d.arrived.Add(bytes); waiting > maxArrivedBytes && waiting > bytes {
		d.arrived.Add(-bytes)
		n.turnAway(p, m)
		return
	}
	n.cfg.Wire.Pass(d.loop, func() {
		d.arrived.Add(-bytes)
		n.request(d, p, m)
	})
}

// maxArrivedBytes bounds the requests queued for a disk's loop. Connections apply backpressure only
// when the network's loop falls behind, not when a disk's loop does.
const maxArrivedBytes = 64 << 20

// turnAway refuses a request on the network's loop.
func (n *Node) turnAway(p transport.Peer, m transport.Message) {
	o := &requestOp{node: n, peer: p}
	err := wire.DecodeRequest(m.Header, &o.req)
	m.Release()
	if err != nil {
		return
	}
	o.refuse(wire.StatusBusy, "")
}

// diskOutbox sends the messages of a disk that has a loop of its own: it hands the messages of each turn
// over to the network's loop. It implements raftgroup.Sender.
type diskOutbox struct {
	disk    *disk
	ms      []queuedMessage
	headers transport.Headers // buffers for the headers of answers
	flushFn func()            // o.flush, bound once
}

func newOutbox(d *disk) *diskOutbox {
	o := &diskOutbox{disk: d}
	o.flushFn = o.flush
	return o
}

// queuedMessage is a queued message. It is sent to the peer queuedMessage.to if that is set, and
// otherwise to queuedMessage.node.
type queuedMessage struct {
	to      transport.Peer
	node    block.NodeID
	class   transport.Class
	message transport.Message
}

// Send implements raftgroup.Sender. If a Raft message turns out to be undeliverable, the host is told
// that the node is unreachable, as after a lost connection.
func (o *diskOutbox) Send(node block.NodeID, c transport.Class, m transport.Message) bool {
	o.add(queuedMessage{node: node, class: c, message: m})
	return true
}

func (o *diskOutbox) add(m queuedMessage) {
	if len(o.ms) == 0 {
		o.disk.loop.Defer(o.flushFn)
	}
	o.ms = append(o.ms, m)
}

func (o *diskOutbox) flush() {
	d, ms := o.disk, o.ms
	o.ms = make([]queuedMessage, 0, len(ms))
	d.loop.Pass(d.node.cfg.Wire, func() { d.node.deliver(d, ms) })
}

// deliver sends a disk's messages, on the network's loop.
func (n *Node) deliver(d *disk, ms []queuedMessage) {
	var lost map[block.NodeID]bool
	for i := range ms {
		switch m := &ms[i]; {
		case m.to != nil:
			m.to.Send(m.class, m.message)
		case !n.peers.Send(m.node, m.class, m.message) && m.message.Type == transport.TypeRaft && !lost[m.node]:
			if lost == nil {
				lost = make(map[block.NodeID]bool)
			}
			lost[m.node] = true
			d.loop.Post(func() { d.host.Unreachable(m.node) })
		}
	}
}
