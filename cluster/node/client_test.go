package node_test

import (
	"fmt"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// client sends requests to one node at a time.
type client struct {
	l     *lab
	loop  *loop.System
	net   transport.Network
	peers map[block.NodeID]transport.Peer
	next  uint64
	wait  map[uint64]chan response
	seqs  map[block.GroupID]block.OpSeq
	// orderID is the id of the last order to make a volume cold.
	orderID block.Nonce
	// mark, if set, changes the headers of requests.
	mark func(header []byte)
}

type response struct {
	resp wire.Response
	data []byte
}

func newClient(l *lab) *client {
	c := &client{l: l, loop: loop.NewSystem(clock.System{}, loop.DefaultLimits),
		peers: map[block.NodeID]transport.Peer{},
		wait:  map[uint64]chan response{}, seqs: map[block.GroupID]block.OpSeq{}}
	c.net = l.fabric.Network("client", c.loop, transport.Identity{Hello: transport.Hello{Cluster: l.cluster}})
	l.t.Cleanup(c.loop.Stop)
	return c
}

// Receive implements transport.Handler.
func (c *client) Receive(_ transport.Peer, m transport.Message) {
	defer m.Release()
	if m.Type == transport.TypeWorking {
		return
	}
	var a response
	if err := wire.DecodeResponse(m.Header, &a.resp); err != nil {
		c.l.t.Error(err)
		return
	}
	for _, p := range m.Payloads {
		a.data = append(a.data, p.Bytes()...)
	}
	if ch := c.wait[a.resp.ID]; ch != nil {
		delete(c.wait, a.resp.ID)
		ch <- a
	}
}

// Closed implements transport.Handler.
func (c *client) Closed(transport.Peer, error) {}

// send sends one request to one node. If there is an answer, it arrives on the channel.
func (c *client) send(to block.NodeID, q wire.Request, data []byte) <-chan response {
	ch := make(chan response, 1)
	c.loop.Post(func() {
		c.next++
		q.ID = c.next
		c.wait[q.ID] = ch
		p := c.peers[to]
		if p == nil {
			p = c.net.Dial(c.l.ctx, to, fmt.Sprintf("node%d", to), c)
			c.peers[to] = p
		}
		m := transport.Message{Type: transport.TypeRequest, Header: wire.AppendRequest(nil, &q)}
		if c.mark != nil {
			c.mark(m.Header)
		}
		if data != nil {
			m.Payloads = []*payload.Buf{payload.Copy(data)}
		}
		p.Send(transport.Data, m)
	})
	return ch
}

// await sends a request once, and returns its answer, however slow the node is.
func (c *client) await(to block.NodeID, q wire.Request, data []byte) response {
	c.l.t.Helper()
	select {
	case a := <-c.send(to, q, data):
		return a
	case <-time.After(time.Minute):
		c.l.t.Fatalf("not within a minute: node %d answers a request of kind %d", to, q.Kind)
		panic("not reached")
	}
}

// inquire repeats a question about a whole node until that node answers.
func (c *client) inquire(to block.NodeID, q wire.Request) (a response) {
	c.l.t.Helper()
	c.l.eventually(fmt.Sprintf("node %d answers a request of kind %d", to, q.Kind), func() (ok bool) {
		a, ok = c.call(to, q, nil)
		return ok
	})
	return a
}

// call sends one request to one node and returns its answer. ok is false if none came soon. A healthy
// node can be that slow, so the caller must be ready to ask again.
func (c *client) call(to block.NodeID, q wire.Request, data []byte) (response, bool) {
	select {
	case a := <-c.send(to, q, data):
		return a, true
	case <-time.After(2 * time.Second):
		return response{}, false
	}
}

// must asks the nodes in turn until one answers with StatusOK.
func (c *client) must(q wire.Request, data []byte) response {
	c.l.t.Helper()
	var got response
	turn := 0
	c.l.eventually(fmt.Sprintf("request of kind %d in group %d is answered", q.Kind, q.Group), func() bool {
		m := c.l.nodes[turn%len(c.l.nodes)]
		turn++
		if m.loop == nil {
			return false
		}
		a, ok := c.call(m.id, q, data)
		got = a
		return ok && a.resp.Status == wire.StatusOK
	})
	return got
}

// attached is a volume that the client has fenced.
type attached struct {
	c      *client
	v      meta.VolumeMeta
	epoch  block.Epoch
	tokens map[block.GroupID]block.Version
}

func (c *client) attach(v meta.VolumeMeta, epoch block.Epoch) *attached {
	c.l.t.Helper()
	a := &attached{c: c, v: v, epoch: epoch, tokens: map[block.GroupID]block.Version{}}
	v.Epoch = epoch
	for _, g := range v.Groups() {
		got := c.must(wire.Request{Kind: wire.ReqPropose, Group: g, Layout: v.Layout, Command: wire.Command{
			Type: wire.CmdFence, Cluster: c.l.cluster, Volume: v.ID, Epoch: epoch, Nonce: 7, Generation: v.Generation,
			Layout: v.Layout,
			Size:   v.SizeBytes, Settings: v.Settings, VolumeValue: meta.EncodeVolume(v)}}, nil)
		if got.resp.Result.Outcome != wire.OutcomeApplied {
			c.l.t.Fatalf("fence in group %d: %+v", g, got.resp.Result)
		}
		a.tokens[g] = got.resp.Result.Version
		c.seqs[g] = 0
	}
	return a
}

func (a *attached) write(ch block.Chunk, at block.Index, data []byte) {
	a.c.l.t.Helper()
	a.finish(a.writeOf(ch, at, data), data)
}

// writeOf returns the request for a write. No other write of the group may be unfinished.
func (a *attached) writeOf(ch block.Chunk, at block.Index, data []byte) wire.Request {
	g, _ := a.v.Group(ch)
	a.c.seqs[g]++
	seq := a.c.seqs[g]
	return wire.Request{Kind: wire.ReqPropose, Group: g, Layout: a.v.Layout, Command: wire.Command{
		Type: wire.CmdWrite, Cluster: a.c.l.cluster, Volume: a.v.ID, Epoch: a.epoch, Nonce: 7,
		Generation: a.v.Generation, Layout: a.v.Layout,
		OpSeq: seq, Floor: seq, Chunk: ch, Block: at, Count: uint16(len(data) / block.Size),
		PayloadBytes: uint32(len(data)),
		CRCs:         block.AppendCRCs(nil, data)}}
}

// finish sends a write until it is answered.
func (a *attached) finish(q wire.Request, data []byte) {
	a.c.l.t.Helper()
	got := a.c.must(q, data)
	if got.resp.Result.Outcome != wire.OutcomeApplied {
		a.c.l.t.Fatalf("write of chunk %d: %+v", q.Command.Chunk, got.resp.Result)
	}
	a.tokens[q.Group] = max(a.tokens[q.Group], got.resp.Result.Version)
}

// everywhere waits until each node has an open replica of every group that has applied all answered
// writes. An answer only shows that a majority has them.
func (a *attached) everywhere() {
	a.c.l.t.Helper()
	for _, m := range a.c.l.nodes {
		for g, token := range a.tokens {
			a.c.l.eventually(fmt.Sprintf("node %d has all writes of group %d", m.id, g), func() bool {
				return slices.ContainsFunc(m.status().Replicas, func(r node.ReplicaStatus) bool {
					return r.Group == g && r.Open && r.Applied >= token.RaftIndex()
				})
			})
		}
	}
}

func (a *attached) request(kind wire.RequestKind, ch block.Chunk) wire.Request {
	g, _ := a.v.Group(ch)
	return wire.Request{Kind: kind, Group: g, Layout: a.v.Layout, Volume: a.v.ID, Epoch: a.epoch, Nonce: 7,
		Generation: block.GenerationLatest, Chunk: ch, ToChunk: ch + 1, Token: a.tokens[g]}
}

// read reads from one node, and waits until that node has caught up.
func (a *attached) read(from block.NodeID, ch block.Chunk, at block.Index, count uint16) []byte {
	a.c.l.t.Helper()
	q := a.request(wire.ReqRead, ch)
	q.Block, q.Count = at, count
	var got response
	a.c.l.eventually(fmt.Sprintf("node %d answers a read of chunk %d", from, ch), func() bool {
		var ok bool
		got, ok = a.c.call(from, q, nil)
		return ok && got.resp.Status == wire.StatusOK
	})
	if got.resp.Applied < q.Token {
		a.c.l.t.Errorf("a view at %v answered a read with token %v", got.resp.Applied, q.Token)
	}
	var out []byte
	data, crcs := got.data, got.resp.CRCs
	for _, r := range got.resp.Runs {
		n := int(r.Count) * block.Size
		if r.State != block.Data {
			out = append(out, make([]byte, n)...)
			continue
		}
		for i, want := range block.AppendCRCs(nil, data[:n]) {
			if crcs[i] != want {
				a.c.l.t.Errorf("chunk %d: block %d of the answer fails its checksum", ch, i)
			}
		}
		out, data, crcs = append(out, data[:n]...), data[n:], crcs[r.Count:]
	}
	return out
}
