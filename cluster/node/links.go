package node

import (
	"cmp"
	"encoding/binary"
	"slices"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// linkAgent sends what leaders.Links asks for, and tells the Raft groups its verdict (C11). It runs on the network's
// loop.
type linkAgent struct {
	*leaders.Links
	node *Node
	loop loop.Loop
	told raftgroup.Links
}

func newLinkAgent(n *Node) *linkAgent {
	return &linkAgent{Links: leaders.NewLinks(n.cfg.ID), node: n, loop: cmp.Or(n.cfg.Wire, n.loop)}
}

func (a *linkAgent) later() { a.loop.After(leaders.LinkRound, a.round) }

func (a *linkAgent) round() {
	n := a.node
	if n.stopping {
		return
	}
	a.later()
	tested := a.Choose(n.peers.listedIDs())
	for _, id := range tested {
		if c, ok := n.peers.Peer(id).(transport.PacketCounter); ok {
			sent, lost := c.Packets()
			a.CountPackets(id, sent, lost)
		}
	}
	news, trials := a.Round(a.loop.Now())
	for _, id := range tested {
		n.peers.Send(id, transport.Control, transport.Message{Type: transport.TypeLinks, Header: leaders.Encode(news)})
	}
	for _, t := range trials {
		padding := payload.New(t.Bytes)
		clear(padding.Bytes())
		n.peers.Send(t.To, transport.Data, transport.Message{Type: transport.TypeTrial,
			Header: binary.LittleEndian.AppendUint64(nil, t.Number), Payloads: []*payload.Buf{padding}})
	}
	a.tell(raftgroup.Links{Impaired: news.Impaired, Parted: news.Parted, Shunned: a.Shunned()})
}

func (a *linkAgent) tell(is raftgroup.Links) {
	n, was := a.node, a.told
	switch v, _ := a.Verdict(); {
	case is.Impaired && !was.Impaired:
		n.cfg.Log.Info("this node's links are much slower than those between the others; leaders go elsewhere",
			"waited", v.Takes)
	case len(is.Parted) > len(was.Parted):
		n.cfg.Log.Info("the link to another node is poor; leaders go to nodes that reach both", "peer", is.Parted)
	case was.Impaired != is.Impaired || !slices.Equal(was.Parted, is.Parted):
		n.cfg.Log.Info("a link no longer counts as poor")
	case slices.Equal(was.Shunned, is.Shunned):
		return
	}
	a.told = is
	n.onNodeLoop(func() {
		for _, h := range n.hosts {
			h.SetLinks(is)
		}
	})
}

// count notes a message's data. from is 0 for a gateway.
func (a *linkAgent) count(from block.NodeID, m *transport.Message) {
	if from != 0 && len(m.Payloads) > 0 {
		a.Count(from, m.Bytes())
	}
}

func (a *linkAgent) receive(p transport.Peer, m transport.Message) {
	switch {
	case m.Type == transport.TypeLinks:
		if news, err := leaders.Decode[leaders.LinkNews](m.Header); err == nil {
			a.Hear(a.node.senders[p], news)
		}
	case len(m.Header) != 8 || m.Bytes() > 8+leaders.LongTrialBytes:
	case m.Type == transport.TypeEcho:
		a.Echoed(a.loop.Now(), binary.LittleEndian.Uint64(m.Header))
	default:
		m.Type = transport.TypeEcho
		p.Send(transport.Data, m)
		return
	}
	m.Release()
}
