package raftgroup

import (
	"slices"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// Together, these are less than the second for which a gateway waits for a silent node.
const (
	// settleTicks is how long a handover waits for the entries in flight.
	settleTicks = 6
	// transferTicks is when Raft has given up a transfer. A leader's clock advances only at its heartbeats.
	transferTicks = (ElectionTicks + HeartbeatTicks - 1) / HeartbeatTicks * HeartbeatTicks
)

// handover is a planned change of leader. The zero value means that there is none.
type handover struct {
	to    block.ReplicaID
	term  uint64
	until uint64 // the tick at which the current step is given up
	begun bool   // Raft's transfer has
}

// Successors returns the other voters that are up to date, if this replica leads and its members are not changing.
func (g *Group) Successors() (out []Member) {
	if !g.Leading() || !g.Current() || g.conf.joint() {
		return nil
	}
	for _, m := range g.conf.Members {
		if m.Role == Voter && m.Replica != g.cfg.Replica && g.caughtUp([]Member{m}) {
			out = append(out, m)
		}
	}
	return out
}

// HandOver begins to move leadership to the successor on a node, and returns false if it cannot. Unlike
// TransferLeader, it first lets the proposals in flight end. It holds new ones back until their refusal can name the
// new leader, or proposes them after all if the successor does not take over.
func (g *Group) HandOver(to block.NodeID) bool {
	all := g.Successors()
	i := slices.IndexFunc(all, func(m Member) bool { return m.Node == to })
	if i < 0 || g.closed || g.handover.to != 0 || g.leaving() {
		return false
	}
	g.handover = handover{to: all[i].Replica, term: g.hard.Term, until: g.host.ticks + settleTicks}
	g.host.mark(g)
	return true
}

// leaving reports whether leadership is being sent away for a more urgent reason.
func (g *Group) leaving() bool { return g.host.draining || g.awayUntil > g.host.ticks }

// TakesProposals reports whether the replica leads, or is handing over and will soon know who does.
func (g *Group) TakesProposals() bool { return g.Leading() || g.handover.to != 0 && g.failed == nil }

// AwaitsLeader reports whether the replica went straight from a term with a leader to the next one a moment ago, as
// in a transfer. A group that lacks a majority never does: PreVote keeps its term.
func (g *Group) AwaitsLeader() bool { return g.lead == 0 && g.host.ticks < g.awaitUntil }

// pursueHandover takes the next step of a handover, and reports whether proposals must still wait.
func (g *Group) pursueHandover() bool {
	o := &g.handover
	if o.to == 0 {
		return false
	}
	late := g.host.ticks >= o.until
	switch {
	case g.hard.Term != o.term || !g.Leading():
		if g.lead == 0 && !late {
			return true
		}
		// Even if this replica leads again: what was decided in one term is not proposed in another (T7).
		g.refuseQueue(wire.StatusNotLeader)
	case slices.ContainsFunc(g.queue, func(p proposal) bool { return p.conf }): // a change of members goes first
	case !o.begun && !g.leaving() && (len(g.pending) == 0 || late) && g.holdsAll(o.to):
		o.begun, o.until = true, g.host.ticks+transferTicks
		g.raft.TransferLeader(uint64(o.to))
		g.drain()
		return true
	case !late:
		return true
	}
	*o = handover{}
	return false
}

func (g *Group) holdsAll(id block.ReplicaID) bool {
	return slices.ContainsFunc(g.Progress(),
		func(p Progress) bool { return p.Member.Replica == id && p.Match == g.lastIndex() })
}
