package cluster

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/payload"
)

// nodeConn is the connection to one node.
type nodeConn struct {
	node  block.NodeID
	addr  string
	level uint32 // the node's feature level
	peer  transport.Peer
	heard clock.Instant // time of the latest answer
	// suspect is the time until which other nodes are asked first, because this node was silent or slow.
	suspect clock.Instant
	// away is the reason why the node cannot be reached, or "". It is cleared when the node answers again.
	away string
	near nodeProximity
	// readsSlowly is the time until which no slow read moves to this node, because it had one itself.
	readsSlowly clock.Instant
}

// lost records that a node is unreachable. It logs this once per outage.
func (c *Client) lost(cn *nodeConn, why string) {
	if c.session == nil || c.ctx.Err() != nil {
		return
	}
	known := cn.away != ""
	cn.away = why
	if known || !c.spread.lost(cn.node) {
		return
	}
	c.log.Warn("a node does not answer; its groups go on if they have a majority without it",
		"node", cn.node, "addr", cn.addr, "err", why)
}

// back logs that a node answers again.
func (c *Client) back(cn *nodeConn) {
	cn.away = ""
	if c.spread.back(cn.node) {
		c.log.Info("the node answers again", "node", cn.node, "addr", cn.addr)
	}
}

// suspectFor is how long a silent or slow node is avoided. The other nodes may need two elections
// to replace it as leader, and each new request to the silent node can waste up to silentCommand.
const suspectFor = 2 * time.Second

// suspected reports whether other nodes should be asked first.
func (c *Client) suspected(id block.NodeID) bool {
	cn := c.conns[id]
	return cn != nil && cn.suspect > c.loop.Now()
}

func (c *Client) allSuspected(ids []block.NodeID) bool {
	return !slices.ContainsFunc(ids, func(id block.NodeID) bool { return !c.suspected(id) })
}

// nodeCall is one request on one connection. It ends exactly once: either it is answered, or it is lost. A lost
// call may or may not have taken effect.
type nodeCall struct {
	id   uint64 // 0 while the call is not in flight
	conn *nodeConn
	node block.NodeID // the node of conn; still set after the call has ended
	sent clock.Instant
	era  block.Era
	// due is the Client.round from which a command or a query is overdue. It is 0 for other calls.
	due uint64
	// advisory calls say nothing about whether the node serves data: they neither raise nor end a suspicion.
	advisory bool
	// waits is the time of the node's last report that it still works on this call, or 0 if there was none.
	waits      clock.Instant
	slow       time.Duration   // time-out that applies even if the node answers other calls
	ctx        context.Context // cancels the call; may be nil
	prev, next *nodeCall
	// ended receives the response and takes over the references to bufs. The response is valid only until
	// ended returns. resp is nil if the call was lost.
	ended func(resp *wire.Response, bufs []*payload.Buf)
	// elsewhere, if set, is called each time the node reports trouble with the object store.
	elsewhere func()
	// ticket is set for reads and writes of blocks. It lasts for all their attempts.
	ticket windowTicket
}

// connTo returns the connection to a node, or nil if its address is unknown.
func (c *Client) connTo(id block.NodeID) *nodeConn {
	if cn := c.conns[id]; cn != nil {
		return cn
	}
	kv := c.catalog.nodes.Get(meta.NodeKey(id))
	if !kv.Exists() {
		return nil
	}
	n, err := meta.DecodeNode(kv)
	if err != nil || n.Addr == "" {
		return nil
	}
	cn := &nodeConn{node: id, addr: n.Addr, level: n.Level}
	cn.peer = c.cfg.Network.Dial(c.ctx, id, n.Addr, (*clientHandler)(c))
	c.conns[id] = cn
	return cn
}

// nodeChanged updates a node's feature level, and drops the connection if the node's address has changed.
func (c *Client) nodeChanged(kv meta.KV) {
	id, err := meta.ParseNodeKey(kv.Key)
	if err != nil || !kv.Exists() {
		return
	}
	n, err := meta.DecodeNode(kv)
	cn := c.conns[id]
	if err != nil || cn == nil {
		return
	}
	if cn.level = n.Level; cn.addr != n.Addr {
		delete(c.conns, id)
		c.spread.back(id)
		cn.peer.Close()
		c.loseCalls(cn)
	}
}

// start assigns an id to a request and sends it. If it returns false, nothing was sent.
func (c *Client) start(cl *nodeCall, cn *nodeConn, q *wire.Request, p *payload.Buf) bool {
	c.lastID++
	q.Era, cl.era = c.era, c.era
	q.ID, q.Waits = c.lastID, cn.level >= feature.ColdData.GroupLevel() && q.Kind == wire.ReqRead
	m := transport.Message{Type: transport.TypeRequest, Header: wire.AppendRequest(c.headers.New(192), q)}
	if p != nil {
		m.Payloads = []*payload.Buf{p.Retain()}
	}
	class := transport.Data
	if cl.advisory = q.Kind.Advisory(); cl.advisory {
		class = transport.Control
	}
	if !cn.peer.Send(class, m) {
		return false
	}
	cl.id, cl.conn, cl.node, cl.sent, cl.waits = q.ID, cn, cn.node, c.loop.Now(), 0
	c.calls[cl.id] = cl
	cl.prev, cl.next = c.last, nil
	if c.last != nil {
		c.last.next = cl
	} else {
		c.first = cl
	}
	c.last = cl
	c.armTick()
	return true
}

// forget ends a call without a callback. A later answer is ignored.
func (c *Client) forget(cl *nodeCall) {
	if cl.id == 0 {
		return
	}
	delete(c.calls, cl.id)
	if cl.prev != nil {
		cl.prev.next = cl.next
	} else {
		c.first = cl.next
	}
	if cl.next != nil {
		cl.next.prev = cl.prev
	} else {
		c.last = cl.prev
	}
	cl.id, cl.conn, cl.prev, cl.next = 0, nil, nil, nil
}

func (c *Client) lose(cl *nodeCall) {
	if !cl.advisory {
		c.counters.Lost++
		cl.conn.suspect = c.loop.Now().Add(suspectFor)
	}
	c.forget(cl)
	cl.ended(nil, nil)
}

// loseCalls ends all calls on a lost connection.
func (c *Client) loseCalls(cn *nodeConn) {
	var gone []*nodeCall
	for cl := c.first; cl != nil; cl = cl.next {
		if cl.conn == cn {
			gone = append(gone, cl)
		}
	}
	for _, cl := range gone {
		if cl.conn == cn {
			c.lose(cl)
		}
	}
}

// expireCalls ends calls that have timed out, and calls whose caller has given up. Only calls that have timed
// out make the node suspect.
func (c *Client) expireCalls() {
	now := c.loop.Now()
	var late, unwanted []*nodeCall
	for cl := c.first; cl != nil; cl = cl.next {
		switch {
		case cl.waits != 0 && now.Sub(cl.waits) <= silentCommand && (cl.ctx == nil || cl.ctx.Err() == nil):
		case cl.ctx != nil && cl.ctx.Err() != nil:
			unwanted = append(unwanted, cl)
		case now.Sub(max(cl.sent, cl.conn.heard)) > silentCommand, now.Sub(cl.sent) > cl.slow:
			late = append(late, cl)
		}
	}
	for _, cl := range unwanted {
		if cl.id != 0 {
			c.forget(cl)
			cl.ended(nil, nil)
		}
	}
	for _, cl := range late {
		if cl.id != 0 {
			if !cl.advisory && now.Sub(max(cl.sent, cl.conn.heard)) > silentCommand {
				c.lost(cl.conn, "it does not answer")
			}
			c.lose(cl)
		}
	}
}

// clientHandler is the Client as a transport.Handler.
type clientHandler Client

// Receive implements transport.Handler.
func (r *clientHandler) Receive(p transport.Peer, m transport.Message) {
	c := (*Client)(r)
	if m.Type == transport.TypeWorking {
		c.working(p, m.Header)
	}
	if m.Type != transport.TypeResponse || wire.DecodeResponse(m.Header, &c.resp) != nil {
		if m.Type == transport.TypeResponse || len(m.Payloads) > 0 {
			c.counters.Stray++
		}
		m.Release()
		return
	}
	cl := c.calls[c.resp.ID]
	if cl == nil || cl.conn.peer != p {
		c.counters.Stray++
		m.Release()
		return
	}
	if !cl.advisory {
		cl.conn.heard, cl.conn.suspect = c.loop.Now(), 0
	}
	if cl.conn.away != "" && (!cl.advisory || cl.conn.suspect <= c.loop.Now()) {
		c.back(cl.conn)
	}
	if c.resp.Status == wire.StatusOldEra {
		c.eraRefused(cl.era)
		c.resp.Status = wire.StatusNotReady
	}
	if c.resp.Status == wire.StatusCold {
		// The node is fetching cold data. Keep waiting as long as it repeats this status. A non-empty Text
		// reports trouble with the object store. Only in that case might another replica answer sooner.
		cl.waits = c.loop.Now()
		m.Release()
		cl.ticket.cold()
		if c.resp.Text != "" && cl.elsewhere != nil {
			cl.elsewhere()
		}
		return
	}
	if c.resp.Status == wire.StatusOK && cl.ticket.bytes > 0 {
		c.reach.completed(cl.node)
	}
	c.forget(cl)
	cl.ended(&c.resp, m.Payloads)
}

// Closed implements transport.Handler.
func (r *clientHandler) Closed(p transport.Peer, err error) {
	c := (*Client)(r)
	for _, cn := range c.conns {
		if cn.peer == p {
			c.lost(cn, err.Error())
			c.loseCalls(cn)
			return
		}
	}
}

func release(bufs []*payload.Buf) {
	for _, b := range bufs {
		b.Release()
	}
}
