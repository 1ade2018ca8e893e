package cluster

import (
	"slices"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// working handles a node's notice that it still works on a request, which then need not be sent again. A notice
// does not count as an answer of the node: a request that it never got is missed as soon as without notices.
func (c *Client) working(p transport.Peer, header []byte) {
	id, ok := wire.DecodeWorking(header)
	cl := c.calls[id]
	if !ok || cl == nil || cl.conn.peer != p {
		return
	}
	now := c.loop.Now()
	if q, read := cl.ticket.request.(*readQuery); read {
		if cl.conn.readsSlowly = now.Add(suspectFor); q.hasBetterChoice() {
			return
		}
	}
	cl.waits = now
}

// hasBetterChoice reports whether another replica may answer sooner.
func (q *readQuery) hasBetterChoice() bool {
	c := q.client
	return !q.req.LeaderOnly && slices.ContainsFunc(q.group.replicas, func(n block.NodeID) bool {
		cn := c.conns[n]
		return n != q.node && (cn == nil || cn.away == "" && cn.readsSlowly <= c.loop.Now())
	})
}
