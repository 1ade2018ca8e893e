package cluster

import (
	"context"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// commandOp is a command that waits for a definite answer, which is the result of applying it in its
// group. The command stays the same for all attempts (W3), and only that result ends the operation
// (W4), with three exceptions:
//   - The attachment ends. This process never sends pending operations under another epoch.
//   - A node refuses the command before proposing it, and no earlier attempt can have been
//     proposed.
//   - ctx ends, for commands without an opSeq. These are idempotent.
//
// A write that cannot be repeated, or that nobody waits for any more, is ended by replacing it with a
// no-op command (see void).
type commandOp struct {
	nodeCall
	client *Client
	group  *groupRoute
	stream *opStream    // nil for commands without an opSeq
	req    wire.Request // includes the command
	buf    *payload.Buf

	sentOnce  bool
	attempted bool  // an earlier attempt may have taken effect
	waits     bool  // in groupRoute.retry
	probe     bool  // this operation is the group's probe
	reported  bool  // report has already logged a problem with this operation
	voided    error // why the write was replaced by a no-op (see void), or nil

	prev, next *commandOp // links of opStream.pending

	// Exactly one is set. The result passed to answered is valid only during the call.
	done      func(error)
	responded func(*wire.ApplyResult, error)
}

func (c *Client) newOperation() *commandOp {
	if n := len(c.freeOps); n > 0 {
		op := c.freeOps[n-1]
		c.freeOps = c.freeOps[:n-1]
		return op
	}
	op := &commandOp{client: c}
	op.nodeCall.ended = op.attemptEnded
	op.nodeCall.slow = slowCommand
	return op
}

// maxFreeOps bounds the operations, and the queries, kept for reuse.
const maxFreeOps = 1024

// free puts op on the free list. Nothing may refer to op any more.
func (op *commandOp) free() {
	c, ended := op.client, op.nodeCall.ended
	if op.buf != nil {
		op.buf.Release()
	}
	*op = commandOp{client: c, nodeCall: nodeCall{ended: ended, slow: slowCommand}}
	if len(c.freeOps) < maxFreeOps {
		c.freeOps = append(c.freeOps, op)
	}
}

// send sends op to node as a new attempt. It returns false if nothing was sent.
func (op *commandOp) send(node block.NodeID) bool {
	c := op.client
	cn := c.connTo(node)
	if cn == nil {
		return false
	}
	if op.stream != nil {
		op.req.Layout = op.stream.att.vol.Layout
	}
	op.req.LeaderSilent = op.group.silent != 0 && op.group.silent != node
	c.counters.Commands++
	if op.sentOnce {
		c.counters.CommandRetries++
	}
	op.sentOnce = true
	return c.start(&op.nodeCall, cn, &op.req, op.buf)
}

// attemptEnded handles the end of one attempt: an answer, or a lost call (resp is nil).
func (op *commandOp) attemptEnded(resp *wire.Response, bufs []*payload.Buf) {
	release(bufs)
	g := op.group
	if op.probe {
		op.probe, g.probing = false, false
	}
	if resp == nil {
		op.attempted = true
		if !op.unwanted() {
			op.slow = min(2*op.slow, slowestCommand)
			if cn := op.client.conns[op.node]; cn != nil && cn.heard <= op.sent && op.node == g.leader {
				g.silent = op.node
			}
			g.refuse(op.node)
		}
		op.again()
		return
	}
	if op.node == g.silent {
		g.silent = 0
	}
	if resp.Status == wire.StatusOK {
		g.leader, g.silent, g.leaderless = op.node, 0, 0
		op.applied(resp)
		g.flush()
		return
	}
	if err := op.refused(resp); err != nil {
		if !op.attempted {
			op.finish(nil, err)
			g.flush()
			return
		}
		op.void(err)
	}
	op.again()
}

// void turns a write into a no-op: a command with the same opSeq that is out of range, so the group rejects it
// when applying it. An earlier attempt of the write may still be applied, but only the first command with a
// given opSeq counts (W3). So either the write takes effect, or op ends with err. The write's payload is no
// longer needed in either case.
func (op *commandOp) void(err error) {
	if op.buf == nil {
		return // a command without a payload can be resent unchanged
	}
	op.voided = err
	cmd := &op.req.Command
	cmd.Type, cmd.Chunk, cmd.Block, cmd.Count = wire.CmdZero, block.MaxVolumeBytes/block.ChunkBytes, 0, 1
	cmd.PayloadBytes, cmd.CRCs = 0, nil
	op.buf.Release()
	op.buf = nil
}

// refused handles a response whose status is not OK. It returns nil if op should be retried, and otherwise the
// error that op should fail with.
func (op *commandOp) refused(resp *wire.Response) error {
	g := op.group
	op.client.counters.onResponse(resp.Status)
	switch resp.Status {
	case wire.StatusBusy, wire.StatusNoSpace, wire.StatusCorrupt:
		g.leader = op.node // only the leader checks for space and for corrupt payloads
	}
	switch resp.Status {
	case wire.StatusNotLeader:
		g.refuse(op.node)
		g.leads(resp.Leader)
	case wire.StatusUnknownGroup, wire.StatusNotReady:
		g.refuse(op.node)
	case wire.StatusDropped:
		op.attempted = true
	case wire.StatusBusy:
	case wire.StatusStaleLayout:
		if op.stream != nil {
			op.stream.att.refresh()
		} else {
			// This is a Fence or a deletion whose layout came from an outdated metadata store.
			op.req.Layout = max(op.req.Layout, resp.NewLayout)
		}
	case wire.StatusNoSpace:
		if resp.Text != "" {
			return block.Errorf(block.NoSpace, "%s", resp.Text)
		}
		return block.Errorf(block.NoSpace, "the disks of group %d are full: trim or delete data, or add disks", g.id)
	case wire.StatusCorrupt:
		if op.buf != nil && block.FirstBadCRC(op.req.Command.CRCs, op.buf.Bytes()) >= 0 {
			return block.Errorf(block.Corrupt,
				"the bytes of a write have changed in this gateway's memory: test the machine's memory")
		}
		op.report("refused", resp.Text)
	case wire.StatusInvalid:
		if !op.attempted {
			return block.Errorf(block.Internal, "node %d refuses a command as invalid: %s", op.node, resp.Text)
		}
		op.report("refused as invalid", resp.Text)
	default:
		op.report("refused", resp.Text)
	}
	return nil
}

// again queues op for another attempt, unless the caller has stopped waiting for it.
func (op *commandOp) again() {
	g, node := op.group, op.node
	g.later(op)
	op.giveUp()
	// Resend at once only if the leader has changed: the same node would refuse again.
	if g.leader != node {
		g.refuse(node)
		g.flush()
	}
}

// unwanted reports whether the caller has stopped waiting for op.
func (op *commandOp) unwanted() bool { return op.ctx != nil && op.ctx.Err() != nil }

// giveUp cancels op if the caller has stopped waiting for it. An operation without an opSeq ends at once. One
// with an opSeq still needs a definite answer, so it stays queued, and a write is turned into a no-op (see
// void). op must not be in flight.
func (op *commandOp) giveUp() {
	if !op.unwanted() {
		return
	}
	err := block.Wrap(block.Canceled, context.Cause(op.ctx), "group %d has not answered", op.group.id)
	if op.stream != nil {
		op.ctx = nil
		op.void(err)
		return
	}
	op.group.drop(op)
	op.finish(nil, err)
}

// report logs a problem with op, at most once per operation.
func (op *commandOp) report(what, why string) {
	if op.reported {
		return
	}
	op.reported = true
	op.client.log.Warn("a group does not accept a command; trying again", "group", op.group.id, "node", op.node,
		"uuid", op.req.Command.Volume, "err", what+": "+why)
}

// applied handles the result of applying op.
func (op *commandOp) applied(resp *wire.Response) {
	if op.stream == nil {
		op.finish(&resp.Result, nil)
		return
	}
	op.stream.raise(max(resp.Applied, resp.Result.Version))
	switch o := resp.Result.Outcome; o {
	case wire.OutcomeApplied:
		op.stream.att.proved = max(op.stream.att.proved, op.sent)
		op.finish(&resp.Result, nil)
	case wire.OutcomeOutOfRange:
		err := op.voided
		if err == nil {
			err = block.Errorf(block.OutOfRange, "the volume has shrunk")
		}
		op.finish(nil, err)
	case wire.OutcomeReadOnly:
		op.finish(nil, block.Errorf(block.ReadOnly, "volume %q is read-only", op.stream.att.vol.Name))
	case wire.OutcomeOldEpoch, wire.OutcomeNoVolume:
		op.client.counters.Fenced++
		op.stream.att.refuted() // ends op with the attachment
	case wire.OutcomeBelowFloor, wire.OutcomeBeyondWindow:
		op.attempted = true
		op.report("outcome", "opSeq outside the group's window")
		op.again()
	case wire.OutcomeOldGeneration:
		op.renew()
	default:
		op.finish(nil, block.Errorf(block.Internal, "group %d refuses a command with outcome %d", op.group.id, o))
	}
}

// finish ends op and calls its callback.
func (op *commandOp) finish(res *wire.ApplyResult, err error) {
	s := op.stream
	if s != nil {
		s.settle(op)
	}
	op.ticket.leave(err == nil)
	done, answered := op.done, op.responded
	if answered != nil {
		answered(res, err)
	}
	op.free()
	if done != nil {
		done(err)
	}
	if s != nil && s.att.draining != nil {
		s.att.draining()
	}
}

// withdraw removes op from the retry queue, and makes the client ignore any answer to it. Its effect is
// unknown from then on.
func (op *commandOp) withdraw() {
	g := op.group
	if op.probe {
		op.probe, g.probing = false, false
	}
	if op.waits {
		g.drop(op)
	}
	op.client.forget(&op.nodeCall)
}
