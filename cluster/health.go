package cluster

import (
	"context"
	"time"

	"firn.io/firn/cluster/placement"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/payload"
)

// healthTime is how long a node has to answer a health request.
const healthTime = time.Second

// StoreProblem returns the error of this process's last keep-alive to the metadata store, or nil if
// it was answered. It is called on the loop.
func (c *Client) StoreProblem() error {
	if c.session == nil {
		return nil
	}
	return c.session.Term().Problem
}

// NodeHealth asks a node for its health. Call it on the loop. It calls done once, also on the loop. It fails with
// Unavailable if the node is unknown, if the node does not answer within a second, or if ctx ends first. It fails
// with Unsupported if the node's build is too old to report health.
func (c *Client) NodeHealth(ctx context.Context, id block.NodeID, done func(wire.NodeHealth, error)) {
	queryNode(c, ctx, id, &wire.Request{Kind: wire.ReqHealth}, wire.DecodeHealth, done)
}

// NodeConnections asks a node what its data connections use. Otherwise it is like NodeHealth.
func (c *Client) NodeConnections(ctx context.Context, id block.NodeID, done func([]wire.Connection, error)) {
	queryNode(c, ctx, id, &wire.Request{Kind: wire.ReqConnections}, wire.DecodeConnections, done)
}

// NodeFill asks a node how full it is. Otherwise it is like NodeHealth.
func (c *Client) NodeFill(ctx context.Context, id block.NodeID, done func(placement.Fill, error)) {
	queryNode(c, ctx, id, &wire.Request{Kind: wire.ReqFill}, func(data []byte) (placement.Fill, error) {
		report, err := wire.DecodeFill(data)
		f := placement.NewFill()
		for _, d := range report.Disks {
			f.Disks[d.Disk] = placement.Space{FreeBytes: d.FreeBytes, TakenBytes: d.TakenBytes}
		}
		for _, g := range report.Groups {
			f.Groups[g.Group] = g.Bytes
		}
		return f, err
	}, done)
}

// NodeTier asks a node about its cold data. If order names a volume, the node moves that volume's data
// to the object store, or recalls it, as soon as possible. The order applies to the groups that the node
// leads, and lasts for wire.TierRequestTime. Otherwise NodeTier behaves like NodeHealth.
func (c *Client) NodeTier(ctx context.Context, id block.NodeID, order wire.TierRequest,
	done func(wire.TierReport, error)) {
	kind, level, lacks := wire.ReqTier, feature.ColdData.GroupLevel(), "knows no cold data"
	if order.Recall {
		kind, level, lacks = wire.ReqRecall, feature.Recall.GroupLevel(), "cannot take data back from the object store"
	}
	if cn := c.connTo(id); cn != nil && cn.level < level {
		c.loop.Post(func() {
			done(wire.TierReport{}, block.Errorf(block.Unsupported, "node %d runs an older build, which %s: upgrade it",
				id, lacks))
		})
		return
	}
	queryNode(c, ctx, id, &wire.Request{Kind: kind, Volume: order.Volume, Nonce: order.ID}, wire.DecodeTierReport, done)
}

// ReplicaApplied asks how far a node's replica has applied the log of its group. The replica answers once it has
// reached least. Otherwise it is like NodeHealth.
func (c *Client) ReplicaApplied(ctx context.Context, id block.NodeID, g block.GroupID, least block.Version,
	done func(block.Version, error)) {
	// A map of no volume reads nothing, and nodes of every release answer it with their applied version.
	q := &wire.Request{Kind: wire.ReqMap, Group: g, Generation: block.GenerationLatest, ToChunk: 1, Token: least}
	askNode(c, ctx, id, q, func(resp *wire.Response) (block.Version, error) {
		if resp.Status != wire.StatusNoVolume {
			return 0, block.Errorf(block.Unavailable, "the replica of group %d on node %d is not ready", g, id)
		}
		return resp.Applied, nil
	}, done)
}

// queryNode requests a report from a node about itself.
func queryNode[T any](c *Client, ctx context.Context, id block.NodeID, q *wire.Request, decode func([]byte) (T, error),
	done func(T, error)) {
	askNode(c, ctx, id, q, func(resp *wire.Response) (none T, err error) {
		if resp.Status != wire.StatusOK {
			return none, block.Errorf(block.Unsupported, "node %d cannot tell how it is: %s", id, resp.Text)
		}
		return decode(resp.Health)
	}, done)
}

// askNode sends one request to one node, which has healthTime to answer.
func askNode[T any](c *Client, ctx context.Context, id block.NodeID, q *wire.Request,
	decode func(*wire.Response) (T, error), done func(T, error)) {
	var none T
	fail := func(err error) { c.loop.Post(func() { done(none, err) }) }
	cn := c.connTo(id)
	if cn == nil {
		fail(block.Errorf(block.Unavailable, "node %d is not known", id))
		return
	}
	silent := func() error {
		if cn.away != "" {
			return block.Errorf(block.Unavailable, "node %d at %s cannot be reached from here: %s",
				id, cn.addr, cn.away)
		}
		return block.Errorf(block.Unavailable, "node %d does not say how it is", id)
	}
	cl := &nodeCall{ctx: ctx, slow: healthTime}
	cl.ended = func(resp *wire.Response, bufs []*payload.Buf) {
		release(bufs)
		if resp == nil {
			done(none, silent())
			return
		}
		done(decode(resp))
	}
	if !c.start(cl, cn, q, nil) {
		fail(silent())
	}
}

// Away reports whether the connection to a node was lost and the node has not answered since. It is
// called on the loop.
func (c *Client) Away(id block.NodeID) bool {
	cn := c.conns[id]
	return cn != nil && cn.away != ""
}
