package node

import (
	"time"

	"firn.io/firn/cluster/node/cold"
	"firn.io/firn/cluster/wire"
)

// coldWord is the interval at which a gateway is told that its read is still waiting. A gateway that
// heard nothing for longer would consider the node dead.
const coldWord = 400 * time.Millisecond

// readCold hands a read that has cold blocks over to the tier. From then on the read uses no resources of
// its disk. readCold runs on the node's loop.
func (o *requestOp) readCold(f *blockRead) {
	if o.read {
		o.endRead()
	}
	o.node.tier.Read(cold.Read{Client: coldClient{o, f}, Replica: o.rep, Query: o.query(), Parts: f.cold,
		Bytes: int64(f.data.Len())})
}

// coldClient implements cold.Client.
type coldClient struct {
	op    *requestOp
	fetch *blockRead
}

func (r coldClient) Drop() { r.fetch.drop() }

func (r coldClient) Respond() {
	r.op.cold = false
	r.op.finishRead(r.fetch)
}

func (r coldClient) Refuse(st wire.Status, text string) {
	r.op.cold = false
	r.op.refuse(st, text)
}

func (r coldClient) Again() {
	o := r.op
	if o.cold = false; o.rep.group == nil || o.node.stopping || !o.beginRead() {
		o.refuse(wire.StatusNotReady, "")
		return
	}
	o.serve()
}

// Wait tells the gateway that the read waits for the object store, if the gateway understands
// StatusCold. If this node has trouble with the store, it also suggests asking other replicas. It
// repeats the message until the read is answered.
func (r coldClient) Wait() {
	o, n := r.op, r.op.node
	if o.cold = true; !o.req.Waits || o.notifying {
		return
	}
	o.notifying = true
	var word func()
	word = func() {
		if !o.cold || n.stopped {
			o.notifying = false
			return
		}
		o.send(&wire.Response{ID: o.req.ID, Group: o.req.Group, Status: wire.StatusCold, Text: n.tier.Excuse()}, nil)
		n.loop.After(coldWord, word)
	}
	if n.tier.Excuse() != "" {
		word()
		return
	}
	n.loop.After(coldWord/10, word) // before the gateway takes the delay for a busy disk
}
