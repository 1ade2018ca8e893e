package node

import (
	"slices"

	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// Limits of the client reads in progress on a disk. Further ones are refused with StatusBusy before
// any work is done. The limits are per disk, so that a disk that hangs does not block reads of the
// node's other disks.
const (
	// maxReads bounds the unanswered reads, maps and record requests.
	maxReads = 4096
	// maxReadBytes bounds the bytes that they request.
	maxReadBytes = 64 << 20
)

// Receive implements transport.Handler for accepted connections. It also handles the answers that
// arrive on dialled ones.
func (n *Node) Receive(p transport.Peer, m transport.Message) {
	if m.Type == transport.TypeHello {
		if h, err := transport.DecodeHello(m.Header); err == nil && h.Node != 0 {
			n.senders[p] = h.Node
		}
	}
	if n.stopped || n.era.refuses(p, m.Type) {
		m.Release()
		return
	}
	switch m.Type {
	case transport.TypeRaft, transport.TypeHeartbeat:
		from := n.senders[p]
		n.links.count(from, &m)
		if n.sharded() {
			n.passRaft(from, m)
		} else {
			n.hosts[0].Receive(from, m)
		}
	case transport.TypeLinks, transport.TypeTrial, transport.TypeEcho:
		n.links.receive(p, m)
	case transport.TypeRequest:
		if n.sharded() {
			n.passRequest(p, m)
		} else {
			n.request(nil, p, m)
		}
	case transport.TypeHello:
		m.Release()
	default:
		m := m // only this copy escapes to the heap
		n.onNodeLoop(func() { n.receive(p, m) })
	}
}

// receive handles the messages that concern more than one disk.
func (n *Node) receive(p transport.Peer, m transport.Message) {
	if n.stopped {
		m.Release()
		return
	}
	switch m.Type {
	case transport.TypeResponse:
		n.onResponse(m)
	case transport.TypeCopy:
		n.sender.Request(p, m.Header)
		m.Release()
	case transport.TypeCopied:
		n.receiver.OnResponse(m)
	case transport.TypeSpace:
		n.space.receive(m.Header)
		m.Release()
	case transport.TypeGivenUp:
		n.era.notified(m.Header)
		m.Release()
	case transport.TypeUsage:
		n.space.quotas.receive(m.Header)
		m.Release()
	default:
		m.Release()
	}
}

// Closed implements transport.Handler. Answers to the lost peer are dropped, but its proposals
// continue.
func (n *Node) Closed(p transport.Peer, _ error) { delete(n.senders, p) }

// requestOp is one request until it is answered.
type requestOp struct {
	node   *Node
	disk   *disk // the disk on whose loop the request runs; nil for the node's loop
	peer   transport.Peer
	req    wire.Request
	oneCRC [1]uint32 // backs the checksums of req if it writes one block
	// command holds req.Command in the gateway's encoding, until the command is proposed. It shares an
	// array with the headers of other messages.
	command []byte
	rep     *replica
	read    bool // counted in disk.reads
	cold    bool // waiting for the object store
	// notifying is true while the node sends the gateway periodic notices that the read is waiting for the
	// object store.
	notifying bool
	place     workingPlace
}

// request answers a request. The parameter on is the disk that held the group's replica when the
// request arrived. request runs on that disk's loop, or on the node's loop if on is nil.
func (n *Node) request(on *disk, p transport.Peer, m transport.Message) {
	if n.stopped { // the node stopped while the message was queued; the disks are being closed
		m.Release()
		return
	}
	o := &requestOp{node: n, disk: on, peer: p}
	q := &o.req
	q.Command.CRCs = o.oneCRC[:0]
	if err := wire.DecodeRequest(m.Header, q); err != nil {
		m.Release()
		o.refuse(wire.StatusInvalid, err.Error())
		return
	}
	if q.Kind.OfNode() {
		if on != nil { // the request names a group, but is for the node's loop
			m := m // as in Receive
			n.onNodeLoop(func() { n.request(nil, p, m) })
			return
		}
		m.Release()
		resp := wire.Response{Status: wire.StatusOK}
		switch q.Kind {
		case wire.ReqConnections:
			if n.cfg.Connections != nil {
				resp.Health = wire.EncodeConnections(n.cfg.Connections())
			}
		case wire.ReqHealth:
			h := n.health()
			resp.Health = wire.AppendHealth(nil, &h)
		case wire.ReqScrub:
			resp = n.serveScrub(q)
		case wire.ReqReplicas, wire.ReqVolumes, wire.ReqForce:
			resp = n.serveRescue(q)
		case wire.ReqDemand, wire.ReqLeaders:
			resp = n.leaders.serve(q)
		case wire.ReqFill:
			resp.Health = wire.AppendFill(nil, n.fill())
		default:
			resp.Health = n.tier.Report(wire.TierRequest{Volume: q.Volume, ID: q.Nonce,
				Recall: q.Kind == wire.ReqRecall})
		}
		o.respond(&resp, nil)
		return
	}
	o.rep = n.replicas[q.Group]
	switch {
	case !n.sharded() || o.rep == nil:
	case on == nil: // the group's replica got its seat after the request had arrived
		o.disk = o.rep.disk
	case on != o.rep.disk: // the seat has moved to another disk
		o.rep = nil
		m.Release()
		o.refuse(wire.StatusNotReady, "")
		return
	}
	if !n.admit(o) {
		m.Release()
		return
	}
	o.beginWork()
	if q.Kind == wire.ReqPropose {
		o.command = wire.ProposedCommand(m.Header)
		n.propose(o, m)
		return
	}
	m.Release()
	if !o.beginRead() {
		o.refuse(wire.StatusBusy, "")
		return
	}
	if q.LeaderOnly || q.Kind == wire.ReqRecord {
		o.viaLeader()
		return
	}
	o.rep.whenApplied(q.Token, o)
}

// admit checks the requirements of every request: its era is the node's, the replica is open here, and its
// layout is not older than the newest one that the group knows. If they are not met, admit answers
// the request.
func (n *Node) admit(o *requestOp) bool {
	switch {
	case o.req.Era < n.era.Era:
		o.refuse(wire.StatusOldEra, "the cluster was rescued")
	case o.req.Era > n.era.Era: // this node may have been given up
		o.refuse(wire.StatusNotReady, "")
	case o.rep == nil:
		o.refuse(wire.StatusUnknownGroup, "")
	case o.rep.group == nil:
		o.refuse(wire.StatusNotReady, "")
	case o.rep.group.Err() != nil:
		o.refuse(wire.StatusNotReady, o.rep.group.Err().Error())
	default:
		volume := o.req.Volume
		if o.req.Kind == wire.ReqPropose {
			volume = o.req.Command.Volume
		}
		newest := o.rep.Layout(volume)
		if o.req.Layout >= newest {
			return true
		}
		resp := wire.Response{Status: wire.StatusStaleLayout, NewLayout: newest}
		o.respond(&resp, nil)
	}
	return false
}

func (n *Node) propose(o *requestOp, m transport.Message) {
	cmd, g := &o.req.Command, o.rep.group
	var p *payload.Buf
	want := 0
	if cmd.Type == wire.CmdWrite {
		want = int(cmd.PayloadBytes)
	}
	if len(m.Payloads) == 1 {
		p = m.Payloads[0]
	}
	switch {
	case cmd.Type.Internal():
		o.refuse(wire.StatusInvalid, "only the leader of a group proposes that")
	case cmd.Cluster != n.cfg.Cluster:
		o.refuse(wire.StatusInvalid, "the command is of another cluster")
	case len(m.Payloads) > 1, (p != nil) != (want > 0), p != nil && p.Len() != want:
		o.refuse(wire.StatusInvalid, "the payload is not what the command says")
	case !g.TakesProposals():
		if o.req.LeaderSilent {
			o.counters().LeadsRequested++
			g.RequestLead()
		}
		o.refuse(wire.StatusNotLeader, "")
	case cmd.Type == wire.CmdDrop && o.rep.state.Feature() < feature.Snapshots.GroupLevel():
		rep := o.rep
		n.onNodeLoop(func() { rep.LeadsAt(feature.Snapshots.GroupLevel()) }) // starts to raise the feature level
		o.refuse(wire.StatusBusy, "")
	case p != nil:
		o.check(p)
		return
	case o.refusesLayout():
	default:
		n.replicate(o, nil)
		return
	}
	m.Release()
}

// check verifies a write's payload against its checksums, and admits the write if they match. It takes
// over the caller's reference to p.
func (o *requestOp) check(p *payload.Buf) {
	d, bytes := o.rep.disk, int64(p.Len())
	switch {
	case bytes <= loop.InlineSum:
		o.checked(p, o.badPayload(p))
	case d.delayed > 0 && d.delayed+bytes > maxDelayedBytes:
		p.Release()
		o.refuse(wire.StatusBusy, "")
	default:
		d.delayed += bytes
		var bad bool
		d.serve(loop.Sum, func() { bad = o.badPayload(p) }, func() {
			d.delayed -= bytes
			o.checked(p, bad)
		})
	}
}

// badPayload reports whether a write's payload fails its checksums.
func (o *requestOp) badPayload(p *payload.Buf) bool {
	return block.FirstBadCRC(o.req.Command.CRCs, p.Bytes()) >= 0
}

// checked is the second half of requestOp.check, and runs once the checksums have been compared. It refuses the
// write if bad is true or the replica has closed, and otherwise passes it on to spaceGuard.admit.
func (o *requestOp) checked(p *payload.Buf, bad bool) {
	switch {
	case bad:
		p.Release()
		o.refuse(wire.StatusCorrupt, "the payload does not match its checksums")
	case o.rep.group == nil: // the replica was closed meanwhile
		p.Release()
		o.refuse(wire.StatusNotReady, "")
	default:
		o.node.space.admit(o, p)
	}
}

// replicate proposes an admitted command. A write counts against the room of its disks until it
// ends. If little room is left, it is delayed first.
func (n *Node) replicate(o *requestOp, p *payload.Buf) {
	if p == nil {
		o.submit(nil, nil, 0)
		return
	}
	d, bytes, wait := o.rep.disk, p.Len(), n.space.delay(o.rep)
	if wait > 0 && d.delayed+int64(bytes) > maxDelayedBytes {
		p.Release()
		o.refuse(wire.StatusBusy, "")
		return
	}
	disks := n.space.began(o.rep, o.req.Command.Volume, bytes)
	if wait > 0 {
		o.command = slices.Clone(o.command)
		d.delayed += int64(bytes)
		d.loop.After(wait, func() {
			d.delayed -= int64(bytes)
			o.submit(p, disks, bytes)
		})
		return
	}
	o.submit(p, disks, bytes)
}

// submit gives the command to the group. Its bytes count against the room of disks until it ends.
func (o *requestOp) submit(p *payload.Buf, disks []block.DiskID, bytes int) {
	d := o.rep.disk
	if o.rep.group == nil { // the replica was closed while the write waited
		d.wrote(disks, bytes)
		p.Release()
		o.refuse(wire.StatusNotReady, "")
		return
	}
	command := o.command
	o.command = nil
	o.rep.group.ProposeEncoded(command, p, func(res wire.ApplyResult, st wire.Status) {
		d.wrote(disks, bytes)
		resp := wire.Response{Status: st, Result: res}
		o.respond(&resp, nil)
	})
}

// refuse answers with only a status and a text.
func (o *requestOp) refuse(st wire.Status, text string) {
	resp := wire.Response{Status: st, Text: text}
	o.respond(&resp, nil)
}

// respond completes resp and sends it. It takes over the caller's references to bufs.
func (o *requestOp) respond(resp *wire.Response, bufs []*payload.Buf) {
	o.endWork()
	if o.read {
		o.endRead()
	}
	resp.ID, resp.Group = o.req.ID, o.req.Group
	if o.rep != nil && o.rep.group != nil {
		if leader, _, ok := o.rep.group.Leader(); ok {
			resp.Leader = leader
		}
		if o.req.Kind == wire.ReqPropose {
			resp.Applied = o.rep.version(o.rep.group.Applied().Index)
		}
	}
	o.counters().onResponse(o.req.Kind, resp.Status)
	o.send(resp, bufs)
}

// responseBytes is the buffer size that fits the answer to a write or to a small read.
const responseBytes = 80

func (o *requestOp) send(resp *wire.Response, bufs []*payload.Buf) {
	m := transport.Message{Type: transport.TypeResponse, Payloads: bufs}
	if o.disk != nil {
		m.Header = wire.AppendResponse(o.disk.out.headers.New(responseBytes), resp)
		o.disk.out.add(queuedMessage{to: o.peer, class: transport.Data, message: m})
		return
	}
	m.Header = wire.AppendResponse(o.node.headers.New(responseBytes), resp)
	class := transport.Data
	if o.req.Kind.Advisory() {
		class = transport.Control
	}
	o.peer.Send(class, m)
}

// counters returns the counters owned by the loop on which the request runs.
func (o *requestOp) counters() *Counters {
	if o.disk != nil {
		return o.disk.counters
	}
	return &o.node.counters
}

func (o *requestOp) beginRead() bool {
	d, bytes := o.rep.disk, int64(o.req.Count)*block.Size
	if d.reads >= maxReads || d.reads > 0 && d.readBytes+bytes > maxReadBytes {
		return false
	}
	d.reads++
	d.readWait.Set(d.loop, true)
	d.readBytes += bytes
	o.read = true
	return true
}

func (o *requestOp) endRead() {
	d := o.rep.disk
	d.reads--
	d.readWait.Set(d.loop, d.reads > 0)
	d.readBytes -= int64(o.req.Count) * block.Size
	o.read = false
}
