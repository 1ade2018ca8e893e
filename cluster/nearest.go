package cluster

import (
	"context"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

const (
	// probeEvery is how often a client probes the nodes of the volumes that it uses. Its first probes, firstProbes of
	// them, come sooner. Fewer tell nothing about a distance.
	probeEvery  = time.Second
	firstProbes = 4
	// keptProbes is the number of round trips of which the shortest counts. The others have waited for a busy node.
	keptProbes = 30
	// silentProbes is the number of lost probes in a row that make a node silent.
	silentProbes = 2
	// A node is far if its round trip is twice the shortest one, and a margin more. On the gateway's own machine,
	// differences come from the scheduler, so the margin is wider.
	farMargin, farMarginHere = 500 * time.Microsecond, 4 * time.Millisecond

	// commitLag is how much later than its leader a follower learns of a commit. It matters for reads within
	// writtenLately of a change.
	commitLag     = 3 * time.Millisecond
	writtenLately = time.Second
	// leaderReadsFor is how long reads stay with leaders after a follower has turned out to be no help.
	leaderReadsFor = 30 * time.Second
)

// nodeProximity is what probes have shown of a node.
type nodeProximity struct {
	trips    []time.Duration // newest last
	shortest time.Duration   // of trips; 0 while they are too few
	lost     int
	distance leaders.Distance
	standing leaders.Standing
	answers  bool // it has understood the last probe
	// coldUntil is set when the node has read from the object store. Only leaders notice that cold data is read often
	// and bring it back, so the node gets no reads as a follower until then.
	coldUntil clock.Instant
}

// demandReporter tells the coordinator, through any node, which volumes a gateway's client uses and how far the nodes
// are. It rests while no volume is used.
type demandReporter struct {
	used   []*Attachment // since the last round
	rounds int
}

// NodeLeaders gives a node an order of the coordinator. Otherwise it is like NodeHealth.
func (c *Client) NodeLeaders(ctx context.Context, id block.NodeID, o leaders.Order, done func(leaders.Report, error)) {
	queryNode(c, ctx, id, &wire.Request{Kind: wire.ReqLeaders, Body: leaders.Encode(o)},
		leaders.Decode[leaders.Report], done)
}

// NodeStanding asks a node what is slow there. Otherwise it is like NodeHealth.
func (c *Client) NodeStanding(ctx context.Context, id block.NodeID, done func(leaders.Standing, error)) {
	c.sendDemand(ctx, id, leaders.Demand{}, done)
}

// Inquire is NodeStanding with findings, unless the node has an older build.
func (c *Client) Inquire(ctx context.Context, id block.NodeID, q leaders.Inquiry, done func(leaders.Standing, error)) {
	c.sendDemand(ctx, id, leaders.Demand{Inquiry: &q}, done)
}

func (c *Client) sendDemand(ctx context.Context, id block.NodeID, d leaders.Demand,
	done func(leaders.Standing, error)) {
	queryNode(c, ctx, id, &wire.Request{Kind: wire.ReqDemand, Body: leaders.Encode(d)},
		leaders.Decode[leaders.Standing], done)
}

// countRequest notes a read or a change.
func (s *opStream) countRequest() {
	a, c := s.att, s.att.client
	if c.session == nil {
		return
	}
	if a.requests++; a.requests > 1 {
		return
	}
	if c.demand.used = append(c.demand.used, a); len(c.demand.used) == 1 {
		wait := probeEvery
		if c.demand.rounds <= firstProbes {
			wait /= firstProbes
		}
		c.loop.After(wait, c.reportDemand)
	}
}

// reportDemand probes the nodes of the volumes that were used. One of the probes carries the demand.
func (c *Client) reportDemand() {
	if c.stopped {
		return
	}
	d := leaders.Demand{Gateway: c.cfg.Gateway.ID, Distances: map[block.NodeID]leaders.Distance{}}
	for _, a := range c.demand.used {
		// A single replica has no leader to place, but its send window needs the round trip.
		replicated := slices.ContainsFunc(a.streams, func(s *opStream) bool { return len(s.group.replicas) > 1 })
		if replicated && len(d.Volumes) < leaders.MaxVolumes {
			d.Volumes = append(d.Volumes, leaders.VolumeDemand{Volume: a.vol.ID, Requests: a.requests})
		}
		a.requests = 0
		for _, s := range a.streams {
			for _, id := range s.group.replicas {
				d.Distances[id] = leaders.Near
			}
		}
	}
	c.demand.used = nil
	c.demand.rounds++
	var conns []*nodeConn
	for _, id := range slices.Sorted(maps.Keys(d.Distances)) {
		if cn := c.connTo(id); cn != nil {
			conns = append(conns, cn)
		}
	}
	c.rank(conns)
	for _, cn := range conns {
		d.Distances[cn.node] = cn.near.distance
	}
	for i := range conns {
		cn, carried := conns[(i+c.demand.rounds)%len(conns)], leaders.Demand{}
		if cn.near.answers && cn.near.shortest > 0 {
			carried, d = d, carried
		}
		c.probe(cn, carried)
	}
}

func (c *Client) probe(cn *nodeConn, d leaders.Demand) {
	p, sent := &cn.near, c.loop.Now()
	c.sendDemand(c.ctx, cn.node, d, func(s leaders.Standing, err error) {
		if p.answers = err == nil; !p.answers && block.KindOf(err) == block.Unavailable {
			p.lost++
			return
		}
		now := c.loop.Now()
		if s.Fetched > p.standing.Fetched {
			p.coldUntil = now.Add(leaderReadsFor)
		}
		p.lost, p.standing = 0, s // the refusal of an older build is a round trip, too
		p.trips = append(p.trips[max(0, len(p.trips)+1-keptProbes):], max(1, now.Sub(sent)))
		if len(p.trips) >= firstProbes {
			p.shortest = slices.Min(p.trips)
		}
	})
}

// rank sets the distances of nodes.
func (c *Client) rank(conns []*nodeConn) {
	best := healthTime
	for _, cn := range conns {
		if p := &cn.near; p.shortest > 0 && p.lost < silentProbes {
			best = min(best, p.shortest)
		}
	}
	for _, cn := range conns {
		p := &cn.near
		here := p.standing.Boot != "" && p.standing.Boot == c.cfg.Gateway.Boot
		switch {
		case p.lost >= silentProbes:
			p.distance = leaders.Silent
		case slices.Contains(c.cfg.Local, cn.node):
			p.distance = leaders.SameProcess
		case here && p.shortest <= 2*best+farMarginHere:
			p.distance = leaders.SameMachine
		case p.shortest <= 2*best+farMargin:
			p.distance = leaders.Near
		default:
			p.distance = leaders.Far
		}
	}
}

// betterFollower returns a follower that should get a read in the place of the leader, because it is nearer or because
// the leader is slow. It returns 0 if there is none.
func (q *readQuery) betterFollower() block.NodeID {
	c, g := q.client, q.group
	now, leader, at := c.loop.Now(), c.conns[g.leader], slices.Index(g.replicas, g.leader)
	if q.sentOnce || len(q.queried) > 0 || q.req.LeaderOnly || leader == nil || at < 0 || now < g.leaderReadsUntil {
		return 0
	}
	best, limit := block.NodeID(0), leader.near.distance
	switch {
	case leaders.Covers(leader.near.standing.Slow, g.disks[at]):
		limit = leaders.Silent
	case now.Sub(q.stream.changed) < writtenLately && leader.near.shortest < commitLag:
		return 0
	}
	for i, id := range g.replicas {
		cn := c.conns[id]
		if cn != nil && cn.near.distance < limit && cn.near.answers && cn.near.shortest > 0 && cn.away == "" &&
			now >= max(cn.suspect, cn.near.coldUntil) && !leaders.Covers(cn.near.standing.Slow, g.disks[i]) {
			best, limit = id, cn.near.distance
		}
	}
	return best
}
