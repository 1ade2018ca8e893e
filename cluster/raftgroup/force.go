package raftgroup

import (
	"slices"

	"firn.io/firn/internal/block"
)

// A forced change of members skips this many indexes and terms. The lost members may have gone on without this
// replica, and gateways, the catalog and names of objects remember their numbers (C6).
const (
	forcedIndexGap = 1 << 40
	forcedTermGap  = 1 << 24
)

// Last returns the newest entry of the log.
func (g *Group) Last() EntryID {
	index := g.lastIndex()
	term, _ := g.term(index)
	return EntryID{Index: index, Term: term}
}

// Force makes this replica and the members in keep the only voters, without a majority (C6). It applies the whole
// log, since any entry may have been acknowledged, and closes the replica. The caller moves the state to the returned
// entry and conf in the same turn, and makes that durable before it opens the replica again.
//
// Force fails with Busy, and changes nothing, unless the replica is at rest with a log that ends at index last.
func (g *Group) Force(last uint64, keep []block.ReplicaID) (EntryID, Conf, error) {
	self, member := g.conf.member(g.cfg.Replica)
	switch {
	case g.failed != nil && !g.diverged(), g.closed, g.dirty, g.Leading(),
		g.lastIndex() != last || g.cfg.Log.Durable() < last:
		return EntryID{}, Conf{}, block.Errorf(block.Busy, "group %d is not at rest", g.cfg.Group)
	case !member || last > block.MaxRaftIndex-2*forcedIndexGap:
		return EntryID{}, Conf{}, block.Errorf(block.Invalid,
			"replica %d is no member of group %d, or the group was rescued too often", g.cfg.Replica, g.cfg.Group)
	}
	next := NewConf(slices.DeleteFunc(slices.Clone(g.conf.Members),
		func(m Member) bool { return m != self && !slices.Contains(keep, m.Replica) }))
	for g.applied.Index < last {
		e := g.tail.at(g.applied.Index + 1)
		if _, err := g.applyEntry(e.entry); err != nil {
			g.fail(err)
			return EntryID{}, Conf{}, err
		}
		g.applied = e.id()
	}
	at := EntryID{Index: last + forcedIndexGap, Term: g.hard.Term + forcedTermGap}
	next.Index, next.LastReplica, next.Birth = at.Index, g.conf.LastReplica, g.conf.BirthMembers()
	g.Close()
	return at, next, nil
}
