package node

import (
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// peerPool holds the connections that this node has dialled to other nodes, at the addresses in the
// metadata store. It is used on the network's loop, and implements raftgroup.Sender.
type peerPool struct {
	node  *Node
	addrs map[block.NodeID]string
	conns map[block.NodeID]*peerConn
}

type peerConn struct {
	peers *peerPool
	id    block.NodeID
	peer  transport.Peer
	// since is when the current outage of the other node began, and last is the time of the latest failure.
	since, last clock.Instant
	// logged is the last error logged for this connection. The field until is the earliest time at which the
	// same error is logged again.
	logged string
	until  clock.Instant
}

const (
	// notifyDelay is how long a node must be unreachable before that is logged, so that a restart
	// logs nothing. It is longer than the pause between two attempts to connect.
	notifyDelay = 5 * time.Second
	// notifyAgain is the interval at which an unreachable node is logged again.
	notifyAgain = time.Minute
)

func newPeers(n *Node) *peerPool {
	return &peerPool{node: n, addrs: make(map[block.NodeID]string), conns: make(map[block.NodeID]*peerConn)}
}

// listed returns the connections to all other nodes that the metadata store lists. Periodic reports are sent
// only to these nodes, so that a node that was removed is not dialled again and again.
func (ps *peerPool) listed() (out []transport.Peer) {
	for _, id := range ps.listedIDs() {
		if p := ps.Peer(id); p != nil {
			out = append(out, p)
		}
	}
	return out
}

func (ps *peerPool) listedIDs() []block.NodeID {
	return slices.DeleteFunc(sortedKeys(ps.addrs),
		func(id block.NodeID) bool { return !ps.node.nodes.Get(meta.NodeKey(id)).Exists() })
}

// changed handles a change in the mirror of nodes. A node whose entry disappears keeps its
// connection, since etcd may have been restored. Only a change of address closes the connection.
func (ps *peerPool) changed(kv meta.KV) {
	if !kv.Exists() {
		return
	}
	nm, err := meta.DecodeNode(kv)
	if err != nil {
		ps.node.cfg.Log.Error("cannot read a node in the catalog, which is ignored", "err", err)
		return
	}
	if nm.ID == ps.node.cfg.ID || nm.Addr == ps.addrs[nm.ID] {
		return
	}
	ps.addrs[nm.ID] = nm.Addr
	if c := ps.conns[nm.ID]; c != nil {
		delete(ps.conns, nm.ID)
		c.peer.Close()
	}
}

// Send implements raftgroup.Sender.
func (ps *peerPool) Send(to block.NodeID, c transport.Class, m transport.Message) bool {
	p := ps.Peer(to)
	if p == nil {
		m.Release()
		return false
	}
	return p.Send(c, m)
}

// Peer returns the connection to a node, or nil if its address is unknown or a rescue has parted the two.
func (ps *peerPool) Peer(id block.NodeID) transport.Peer {
	if c := ps.conns[id]; c != nil {
		return c.peer
	}
	addr := ps.addrs[id]
	if addr == "" || ps.node.era.severs(id) {
		return nil
	}
	c := &peerConn{peers: ps, id: id}
	c.peer = ps.node.cfg.Network.Dial(ps.node.ctx, id, addr, c)
	ps.conns[id] = c
	return c.peer
}

// dropSevered closes the connections that a rescue forbids.
func (ps *peerPool) dropSevered() {
	for _, id := range sortedKeys(ps.conns) {
		if c := ps.conns[id]; ps.node.era.severs(id) {
			delete(ps.conns, id)
			c.peer.Close()
		}
	}
}

func (ps *peerPool) close() {
	for _, id := range sortedKeys(ps.conns) {
		ps.conns[id].peer.Close()
	}
	clear(ps.conns)
}

// Receive implements transport.Handler. Nodes answer on the connection on which they were asked.
func (c *peerConn) Receive(p transport.Peer, m transport.Message) {
	c.peers.node.links.count(c.id, &m)
	c.peers.node.Receive(p, m)
}

// Closed implements transport.Handler.
func (c *peerConn) Closed(p transport.Peer, err error) {
	n := c.peers.node
	if c.peers.conns[c.id] != c || n.stopped {
		return
	}
	now := n.loop.Now()
	if now.Sub(c.last) > notifyDelay {
		c.since = now // a new outage: the node was reachable after the last failure
	}
	c.last = now
	if now.Sub(c.since) >= notifyDelay && (c.logged != err.Error() || now > c.until) {
		c.logged, c.until = err.Error(), now.Add(notifyAgain)
		n.cfg.Log.Warn("another node cannot be reached from here", "peer", c.id, "addr", p.Addr(), "err", err)
	}
	n.onNodeLoop(func() {
		for _, h := range n.hosts {
			h.Unreachable(c.id)
		}
		n.receiver.Lost(c.id)
	})
}
