package cluster

import (
	"context"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// readQuery is a read or a map request that waits for an up-to-date answer (R1, F4).
//
// It first asks the leader, if known, because the leader has applied everything that it acknowledged, unless
// a follower is nearer or the leader is known to be slow (betterFollower). If a replica is slow, behind,
// unreachable or has rotten bytes, the query moves to another one. Once it has
// asked all replicas, it pauses for a tick and starts another round with a longer time-out. It ends only
// on a good answer, when ctx or the attachment ends, or when the bytes stay corrupt on every replica.
type readQuery struct {
	nodeCall
	client *Client
	stream *opStream
	group  *groupRoute
	req    wire.Request

	queried  []block.NodeID // nodes asked in this round
	corrupt  []block.NodeID // nodes with bad bytes
	left     []block.NodeID // nodes that could not serve the cold data; other nodes are preferred
	hopes    int            // rounds in which every replica had bad bytes
	sentOnce bool
	detour   bool         // this attempt went to betterFollower
	checking *checksumJob // the answer whose checksums are being checked off the loop, or nil
	delayed  bool         // in client.delayed
	round    uint64       // client.round when it was delayed

	prev, next *readQuery // links of Attachment.queries

	// Exactly one is set: pieces for a read, answered for other requests. The response is valid
	// only during the call.
	pieces    func([]payload.Piece, error)
	responded func(*wire.Response, error)
}

func (c *Client) newQuery(ctx context.Context, s *opStream) *readQuery {
	var q *readQuery
	if n := len(c.freeQueries); n > 0 {
		q = c.freeQueries[n-1]
		c.freeQueries = c.freeQueries[:n-1]
	} else {
		q = &readQuery{client: c}
		q.nodeCall.ended, q.nodeCall.elsewhere = q.attemptEnded, q.leave
	}
	q.ctx, q.stream, q.group, q.slow = ctx, s, s.group, slowRead
	q.req.Group, q.req.Volume, q.req.Generation = s.group.id, s.att.vol.ID, block.GenerationLatest
	if f := s.att.frozen; f != nil {
		q.req.Generation = f.Generation
	}
	q.due = c.round + stallTicks
	s.att.linkQuery(q)
	s.countRequest()
	return q
}

// send makes an attempt now, or schedules one for a later tick if no node can be asked.
func (q *readQuery) send() {
	q.delayed = false
	if q.ctx.Err() != nil {
		q.finish(nil, nil, block.Wrap(block.Canceled, context.Cause(q.ctx), "the caller gave up"))
		return
	}
	a := q.stream.att
	q.req.Layout, q.req.Epoch, q.req.Nonce, q.req.Token = a.vol.Layout, a.owner.Epoch, a.owner.Nonce, q.stream.token
	q.req.LeaderOnly = !a.current()
	for {
		node := q.target()
		if node == 0 {
			q.later()
			return
		}
		q.queried = append(q.queried, node)
		cn := q.client.connTo(node)
		if cn == nil {
			continue
		}
		q.client.counters.Queries++
		if q.sentOnce {
			q.client.counters.QueryRetries++
		}
		q.sentOnce = true
		if q.client.start(&q.nodeCall, cn, &q.req, nil) {
			return
		}
	}
}

// target returns the next node to ask in this round, or 0 when all were asked.
func (q *readQuery) target() block.NodeID {
	if q.detour {
		q.detour, q.group.leaderReadsUntil = false, q.client.loop.Now().Add(leaderReadsFor)
	}
	if n := q.betterFollower(); n != 0 {
		q.detour = true
		return n
	}
	if len(q.left) > 0 {
		if n := q.group.pick(slices.Concat(q.queried, q.left)); n != 0 {
			return n
		}
	}
	if l := q.group.leader; l != 0 && !slices.Contains(q.queried, l) && !q.client.suspected(l) {
		return l
	}
	return q.group.pick(q.queried)
}

// later starts another round at the next tick.
func (q *readQuery) later() {
	q.queried = q.queried[:0]
	q.slow = min(2*q.slow, slowestRead)
	q.delayed, q.round = true, q.client.round
	q.client.delayed = append(q.client.delayed, q)
	q.client.armTick()
}

// leave moves the query to another replica whose node has not reported trouble with the object
// store. If there is none, the query keeps waiting where it is.
func (q *readQuery) leave() {
	a, c := q.stream.att, q.client
	if q.req.LeaderOnly { // the leader checked the epoch before it found cold blocks
		a.proved = max(a.proved, q.sent)
	}
	other := func(n block.NodeID) bool { return n != q.node && !slices.Contains(q.left, n) && !c.suspected(n) }
	switch {
	case !slices.ContainsFunc(q.group.replicas, other):
		q.avoid()
		return
	case a.current():
		q.avoid()
	case c.loop.Now().Sub(q.sent) >= meta.OwnerTTL-meta.LeaseMargin: // the leader's epoch check is too old
		q.queried = q.queried[:0]
	default:
		return // only the leader may answer (F4)
	}
	c.forget(&q.nodeCall)
	q.send()
}

// avoid marks the node that just answered, so that the query prefers other nodes.
func (q *readQuery) avoid() {
	if !slices.Contains(q.left, q.node) {
		q.left = append(q.left, q.node)
	}
}

func (q *readQuery) attemptEnded(resp *wire.Response, bufs []*payload.Buf) {
	if resp == nil {
		q.send()
		return
	}
	bytes := 0
	for _, b := range bufs {
		bytes += b.Len()
	}
	if bytes > loop.InlineSum {
		q.checkLater(resp, bufs)
		return
	}
	q.respond(resp, bufs, intact(resp.CRCs, bufs))
}

// checksumJob is an answer whose checksums are being checked off the loop.
type checksumJob struct {
	query *readQuery // nil if the query has ended meanwhile
	resp  wire.Response
	good  bool
}

func (q *readQuery) checkLater(resp *wire.Response, bufs []*payload.Buf) {
	k := &checksumJob{query: q, resp: *resp}
	resp.Runs, resp.CRCs = nil, nil // k owns these slices now, so the next answer must not reuse them
	q.checking = k
	q.client.loop.Do(loop.Sum, func() { k.good = intact(k.resp.CRCs, bufs) }, func() {
		if k.query == nil {
			release(bufs)
			return
		}
		q.checking = nil
		q.respond(&k.resp, bufs, k.good)
	})
}

// respond handles a node's response to q. The parameter good is true if the bytes in bufs match the response's
// checksums (R2).
func (q *readQuery) respond(resp *wire.Response, bufs []*payload.Buf, good bool) {
	g := q.group
	if g.leader == 0 || g.leader == q.node && resp.Status == wire.StatusOK {
		g.leads(resp.Leader)
	}
	q.client.counters.onResponse(resp.Status)
	switch resp.Status {
	case wire.StatusOK:
		q.stream.raise(resp.Applied)
		if q.req.LeaderOnly {
			q.stream.att.proved = max(q.stream.att.proved, q.sent)
		}
		if !q.req.LeaderOnly && !q.stream.att.current() {
			break // the lease ran out meanwhile, so another gateway may own the volume (F4)
		}
		if q.req.Kind == wire.ReqRead && (!good || !q.covered(resp)) {
			q.isCorrupt()
			q.client.counters.BadReads++
			break
		}
		q.finish(resp, bufs, nil)
		return
	case wire.StatusNotLeader:
		if g.leader == q.node {
			g.leader = 0
		}
		if !slices.Contains(q.queried, resp.Leader) {
			g.leads(resp.Leader)
		}
	case wire.StatusNotReady:
		if len(q.left) > 0 {
			q.avoid()
		}
	case wire.StatusCorrupt:
		q.isCorrupt()
	case wire.StatusLost:
		if !q.req.LeaderOnly && !q.stream.att.current() {
			break // as above
		}
		release(bufs)
		q.finish(nil, nil, block.Errorf(block.Corrupt, "%s; `firn health` says what to do", resp.Text))
		return
	case wire.StatusStaleLayout:
		q.stream.att.refresh()
		q.later()
	case wire.StatusFenced, wire.StatusNoVolume:
		if q.stream.att.frozen != nil && resp.Status == wire.StatusFenced {
			break // refused by an older build without snapshots; try another replica
		}
		q.later()
		q.stream.att.refuted() // ends q with the attachment
	case wire.StatusSinceGone:
		release(bufs)
		q.finish(nil, nil, errSinceGone)
		return
	case wire.StatusInvalid:
		release(bufs)
		q.finish(nil, nil, block.Errorf(block.Internal, "node %d refuses a read: %s", q.node, resp.Text))
		return
	}
	release(bufs)
	if !q.delayed && !q.hopeless() {
		q.send()
	}
}

// isCorrupt records that the answering node has no good copy.
func (q *readQuery) isCorrupt() {
	if !slices.Contains(q.corrupt, q.node) {
		q.corrupt = append(q.corrupt, q.node)
	}
}

// repairRounds bounds the rounds, one tick apart, in which every replica returns bad bytes. After that,
// the query fails. Retrying can help because the replicas may have lost different blocks of the range,
// and each replica mends its bad blocks from the others once it has found them (L4).
const repairRounds = 20

// hopeless handles the case that every replica has returned bad bytes. It schedules another round while the
// replicas may still mend their copies, and fails the query after that. In both cases it returns true. It does
// nothing and returns false if some replica may still have a good copy.
func (q *readQuery) hopeless() bool {
	for _, n := range q.group.replicas {
		if !slices.Contains(q.corrupt, n) {
			return false
		}
	}
	if len(q.group.replicas) == 0 {
		return false
	}
	if q.hopes++; len(q.group.replicas) > 1 && q.hopes < repairRounds {
		q.corrupt = q.corrupt[:0]
		q.later()
		return true
	}
	q.finish(nil, nil, block.Errorf(block.Corrupt, "no good copy of the blocks %d to %d of chunk %d in group %d",
		q.req.Block, int(q.req.Block)+int(q.req.Count)-1, q.req.Chunk, q.group.id))
	return true
}

// covered reports whether an answer covers the request, with a checksum for each block of data.
func (q *readQuery) covered(resp *wire.Response) bool {
	at, blocks := q.req.Block, 0
	for _, r := range resp.Runs {
		if r.Chunk != q.req.Chunk || r.Block != at {
			return false
		}
		at += block.Index(r.Count)
		if r.State == block.Data {
			blocks += int(r.Count)
		}
	}
	return int(at) == int(q.req.Block)+int(q.req.Count) && blocks == len(resp.CRCs)
}

// intact reports whether bufs hold exactly the blocks that crcs describe. Each buffer must hold whole blocks.
func intact(crcs []uint32, bufs []*payload.Buf) bool {
	for _, b := range bufs {
		n := b.Len() / block.Size
		if n > len(crcs) || block.FirstBadCRC(crcs[:n], b.Bytes()) >= 0 {
			return false
		}
		crcs = crcs[n:]
	}
	return len(crcs) == 0
}

// finish ends q and calls its callback. It takes over the references to bufs.
func (q *readQuery) finish(resp *wire.Response, bufs []*payload.Buf, err error) {
	q.stream.att.unlinkQuery(q)
	q.ticket.leave(err == nil)
	c, pieces, answered := q.client, q.pieces, q.responded
	*q = readQuery{client: c, nodeCall: nodeCall{ended: q.nodeCall.ended, elsewhere: q.nodeCall.elsewhere},
		queried: q.queried[:0],
		corrupt: q.corrupt[:0], left: q.left[:0]}
	if len(c.freeQueries) < maxFreeOps {
		c.freeQueries = append(c.freeQueries, q)
	}
	switch {
	case answered != nil:
		release(bufs)
		answered(resp, err)
	case err != nil:
		pieces(nil, err)
	default:
		got := piecesOf(c.pieces[:0], resp.Runs, bufs)
		c.pieces = nil // the callback may start another read
		pieces(got, nil)
		clear(got)
		c.pieces = got
	}
}

// withdraw cancels any retry of q and ignores any answer to it.
func (q *readQuery) withdraw() {
	c := q.client
	c.forget(&q.nodeCall)
	if i := slices.Index(c.delayed, q); i >= 0 {
		c.delayed = slices.Delete(c.delayed, i, i+1)
	}
	q.delayed = false
	if q.checking != nil {
		q.checking.query, q.checking = nil, nil
	}
}
