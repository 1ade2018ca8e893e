package cluster

import (
	"context"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Times are counted in ticks and rounds, so that a gateway which was paused does not blame the network.
const (
	// stallTicks is the age of a request at which a client begins to check whether it is cut off.
	stallTicks = uint64(time.Second / tickEvery)
	// reachRound is the time between two checks.
	reachRound = 500 * time.Millisecond
	// lostRounds is how long a node may complete nothing. deadRounds applies to one that may have died: by then,
	// and after stallTicks, etcd would have ended its lease.
	lostRounds = 4
	deadRounds = int(meta.NodeTTL/reachRound) + 1
	// backRounds is for how long enough nodes must answer before the gateway counts as connected again.
	backRounds = 3
	// probeBytes is more than a jumbo frame.
	probeBytes = 16 << 10
	// maxProbed limits the nodes that are checked.
	maxProbed = 15
)

// reachWatch finds out whether a client has lost the cluster (F11). It exists only while a request is overdue, or
// while the client is cut off.
type reachWatch struct {
	client *Client
	ctx    context.Context // ends its calls
	cancel context.CancelFunc
	nodes  map[block.NodeID]*nodeReach
	cutOff bool
	good   int // rounds in a row in which enough nodes have answered

	// The last answer of etcd, and its age in rounds. live is nil before the first one.
	live    map[block.NodeID]meta.LiveMeta
	alone   bool // no other gateway is registered
	age     int
	listing bool
}

// nodeReach counts from the moment when a node last completed a read, a write or a large probe.
type nodeReach struct {
	rounds int
	small  int      // small probes that it has answered
	probe  nodeCall // the large one
}

// overdue reports whether a command or a query has waited for stallTicks, over all its attempts.
func (c *Client) overdue() bool {
	old := func(cl *nodeCall) bool { return cl.due != 0 && c.round >= cl.due }
	for cl := c.first; cl != nil; cl = cl.next {
		if old(cl) {
			return true
		}
	}
	return slices.ContainsFunc(c.delayed, func(q *readQuery) bool { return old(&q.nodeCall) }) ||
		slices.ContainsFunc(c.sortedGroups, func(g *groupRoute) bool {
			return slices.ContainsFunc(g.retry, func(op *commandOp) bool { return old(&op.nodeCall) })
		})
}

// watchReach starts a reachWatch if one is needed.
func (c *Client) watchReach() {
	if c.reach == nil && c.session != nil && len(c.remote) > 0 && c.overdue() {
		c.reach = &reachWatch{client: c, nodes: map[block.NodeID]*nodeReach{}}
		c.reach.ctx, c.reach.cancel = context.WithCancel(c.ctx)
		c.reach.round()
	}
}

// noteRemote keeps Client.remote up to date with a node's record.
func (c *Client) noteRemote(kv meta.KV) {
	if id, err := meta.ParseNodeKey(kv.Key); err == nil && kv.Exists() && !slices.Contains(c.cfg.Local, id) {
		c.remote[id] = true
	} else {
		delete(c.remote, id)
	}
}

// completed notes that a node has done work for the client. w may be nil.
func (w *reachWatch) completed(id block.NodeID) {
	if w != nil && w.nodes[id] != nil {
		w.nodes[id].rounds, w.nodes[id].small = 0, 0
	}
}

func (w *reachWatch) round() {
	c := w.client
	if c.stopped || w.ctx.Err() != nil || !w.cutOff && !c.overdue() {
		w.cancel()
		c.reach = nil
		return
	}
	ids := slices.Sorted(maps.Keys(c.remote))
	ids = ids[:min(len(ids), maxProbed)]
	lost, reached := 0, slices.Clone(c.cfg.Local)
	for _, id := range ids {
		if w.nodes[id] == nil {
			w.nodes[id] = &nodeReach{}
		}
		n := w.nodes[id]
		if _, live := w.live[id]; w.live != nil && !live {
			w.completed(id) // no other gateway reaches it either
			continue
		}
		if w.isLost(n) {
			lost++
		} else {
			reached = append(reached, id)
		}
		n.rounds++
		w.probe(id, n)
	}
	w.judge(2*lost > len(ids), reached)
	w.askCatalog()
	c.loop.After(reachRound, w.round)
}

func (w *reachWatch) isLost(n *nodeReach) bool {
	switch {
	case w.cutOff:
		return n.rounds > 1
	case n.small > 1 || w.age >= lostRounds: // the node is alive, or etcd is out of reach as well
		return n.rounds >= lostRounds
	}
	return n.rounds >= deadRounds
}

func (w *reachWatch) judge(mostLost bool, reached []block.NodeID) {
	c := w.client
	if w.good++; mostLost {
		w.good = 0
	}
	switch {
	case mostLost && (w.cutOff || !w.alone):
		w.cutOff = true
		if c.spread.setCutOff(c, true, reached) {
			c.log.Warn("this gateway is cut off from most nodes; clients that can use another gateway move there",
				"remedy", "check the other servers, and this machine's network and its MTU")
		}
	case w.cutOff && w.good >= backRounds:
		w.cutOff = false
		if c.spread.setCutOff(c, false, nil) {
			c.log.Info("this gateway is no longer cut off")
		}
	}
}

// probe sends a node a small request, and a large one unless the last is still on its way. The large one travels with
// the data, so it is stuck whenever that is, in either direction. Nodes of all builds discard its payload.
func (w *reachWatch) probe(id block.NodeID, n *nodeReach) {
	c := w.client
	c.NodeStanding(w.ctx, id, func(_ leaders.Standing, err error) {
		if err == nil {
			n.small++
		}
	})
	cn := c.connTo(id)
	if cn == nil || n.probe.id != 0 {
		return
	}
	n.probe = nodeCall{ctx: w.ctx, ended: func(resp *wire.Response, bufs []*payload.Buf) {
		if release(bufs); resp != nil {
			w.completed(id)
		}
	}}
	padding := payload.New(probeBytes)
	defer padding.Release()
	clear(padding.Bytes())
	if c.start(&n.probe, cn, &wire.Request{Kind: wire.ReqConnections}, padding) {
		// An answer counts for as long as a node may be silent, but says nothing about its disks.
		n.probe.advisory, n.probe.waits = true, n.probe.sent.Add(lostRounds*reachRound-silentCommand)
	}
}

// askCatalog reads which nodes and gateways are alive. A mirror would not show that etcd is out of reach.
func (w *reachWatch) askCatalog() {
	c := w.client
	if w.age++; w.listing {
		return
	}
	w.listing = true
	var live map[block.NodeID]meta.LiveMeta
	var gateways []meta.GatewayMeta
	var err error
	c.loop.Do(loop.Meta, func() {
		if live, err = meta.ListLive(w.ctx, c.cfg.Store); err == nil {
			gateways, err = meta.ListGateways(w.ctx, c.cfg.Store)
		}
	}, func() {
		if w.listing = false; err == nil {
			w.live, w.age = live, 0
			w.alone = !slices.ContainsFunc(gateways, func(g meta.GatewayMeta) bool { return g.ID != c.cfg.Gateway.ID })
		}
	})
}

// setCutOff records a client's verdict, with the nodes that it still reaches. It reports whether that changes the
// verdict of the gateway, which is cut off if any of its clients is.
func (s *Spread) setCutOff(c *Client, cutOff bool, reached []block.NodeID) (news bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	was := len(s.cutOff) > 0
	s.cutOff = slices.DeleteFunc(s.cutOff, func(o *Client) bool { return o == c })
	if cutOff {
		s.cutOff, s.reached = append(s.cutOff, c), reached
	}
	return was != (len(s.cutOff) > 0)
}

// ErrCutOff says why a gateway that is cut off does not serve.
var ErrCutOff = block.Errorf(block.Unavailable,
	"this gateway is cut off from most nodes: use another one, and check the servers and their network")

// CutOff reports whether the gateway has lost the cluster (F11). Any goroutine may call it.
func (c *Client) CutOff() bool {
	c.spread.mu.Lock()
	defer c.spread.mu.Unlock()
	return len(c.spread.cutOff) > 0
}

// CutOffFrom reports whether the clients of a volume or snapshot should use another gateway. They should not if one
// of the volume's groups has its majority on this side of the cut. Any goroutine may call it.
func (c *Client) CutOffFrom(id block.VolumeID) bool {
	if !c.CutOff() {
		return false
	}
	c.spread.mu.Lock()
	reached := c.spread.reached
	c.spread.mu.Unlock()
	v, known := c.KnownVolume(id)
	return !known || !slices.ContainsFunc(v.Groups(), func(id block.GroupID) bool {
		g, err := meta.DecodeGroup(c.catalog.groups.Get(meta.GroupKey(id)))
		here := 0
		for _, r := range g.Replicas {
			if slices.Contains(reached, r.Node) {
				here++
			}
		}
		return err == nil && 2*here > len(g.Replicas)
	})
}
