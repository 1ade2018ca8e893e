package raftgroup

import (
	"slices"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// PursueShrink takes the next step towards removing the voters in surplus without a replacement, if this replica
// leads and the group still has the conf with index base (C2). The step is a joint change, so a majority of the
// old members learns of it before the remaining ones decide alone. It waits until all that remain are up to date.
func (g *Group) PursueShrink(base uint64, surplus []block.ReplicaID) {
	if !g.Leading() || !g.Current() || g.conf.Index != base {
		return
	}
	staying := slices.DeleteFunc(slices.Clone(g.conf.Members),
		func(m Member) bool { return m.Role != Voter || slices.Contains(surplus, m.Replica) })
	others := slices.DeleteFunc(slices.Clone(staying), func(m Member) bool { return m.Replica == g.cfg.Replica })
	switch {
	case len(staying) == 0 || !g.caughtUp(others):
	case len(others) == len(staying):
		g.TransferLeader(staying[0].Replica)
	default:
		g.ChangeMembers(Change{Kind: Shrink, Base: base, Remove: surplus}, func(uint64, wire.Status) {})
	}
}

// Seal reports whether a majority of the present members knows durably that their conf is committed. Until then,
// they would need votes from removed members after a restart, so those must keep their data. If the answer is no,
// a leader proposes an empty entry: each member stores its commit index together with that entry.
func (g *Group) Seal() bool {
	index := g.conf.Index
	if g.sealed != index && !g.sealing && g.Leading() && !g.closed {
		g.sealing = true
		g.host.proposed += entryOverhead
		g.queue = append(g.queue, proposal{bytes: entryOverhead, done: func(_ wire.ApplyResult, st wire.Status) {
			if g.sealing = false; st == wire.StatusOK {
				g.sealed = index
			}
		}})
		g.host.mark(g)
	}
	return g.sealed == index
}
