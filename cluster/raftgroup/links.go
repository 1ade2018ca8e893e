package raftgroup

import (
	"cmp"
	"slices"

	pb "go.etcd.io/raft/v3/raftpb"

	"firn.io/firn/internal/block"
)

const (
	// standTicks is how long a replica with poor links leaves the elections to the others.
	standTicks = 3 * ElectionTicks
	// longestBackoff is in ticks.
	longestBackoff = 64 * ElectionTicks
)

// Links is the verdict on a node's network (C11).
type Links struct {
	// Impaired means that the node should lead no group. Parted says so of groups with a voter on one of these nodes.
	Impaired bool
	Parted   []block.NodeID
	// Shunned nodes would be no better leaders.
	Shunned []block.NodeID
}

// SetLinks replaces the verdict. The slices must not change afterwards.
func (h *Host) SetLinks(l Links) { h.links = l }

// backoff spaces out attempts to move the leader: the wait doubles, until there was none for longestBackoff.
type backoff struct{ until, wait uint64 }

func (b *backoff) attempted(now uint64) {
	if now > b.until+longestBackoff {
		b.wait = 0
	}
	b.wait = min(longestBackoff, max(ElectionTicks, 2*b.wait))
	b.until = now + b.wait
}

// poorlyLinked reports whether the replica should leave the lead to others.
func (g *Group) poorlyLinked() bool {
	l := &g.host.links
	return l.Impaired || len(l.Parted) > 0 && slices.ContainsFunc(g.conf.Members,
		func(m Member) bool { return m.Role == Voter && slices.Contains(l.Parted, m.Node) })
}

// yield is called at each tick of a poorly linked replica. A leader first tries a handover. That needs its last
// entries to arrive, which they may never do. So it then has the others elect one of them, if they are a majority.
func (g *Group) yield() {
	h := g.host
	if g.lead != 0 {
		g.standAfter = h.ticks + standTicks
	}
	if !g.Leading() || h.ticks < g.yields.until {
		return
	}
	voters := slices.DeleteFunc(g.Progress(), func(p Progress) bool { return p.Member.Role != Voter })
	better := slices.DeleteFunc(slices.Clone(voters), func(p Progress) bool {
		return p.Member.Replica == g.cfg.Replica || !p.Active || slices.Contains(h.links.Shunned, p.Member.Node)
	})
	if len(better) == 0 {
		return
	}
	to := slices.MaxFunc(better, func(a, b Progress) int { return cmp.Compare(a.Match, b.Match) }).Member
	majority := 2*len(better) > len(voters) && !g.conf.joint()
	switch {
	case (g.yielded != g.hard.Term || !majority) && g.HandOver(to.Node):
	case majority:
		g.callElection(uint64(to.Replica))
	default:
		return
	}
	g.yielded = g.hard.Term
	g.yields.attempted(h.ticks)
}

// callElection makes a follower stand at once, even if it lacks entries. The others vote according to their logs.
func (g *Group) callElection(follower uint64) {
	self, term := uint64(g.cfg.Replica), g.hard.Term
	g.send(&pb.Message{Type: pb.MsgTimeoutNow.Enum(), To: &follower, From: &self, Term: &term})
}
