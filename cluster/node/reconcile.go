package node

import (
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// The catalog may be restored from a backup that is older than a group or its current members.
// Then the group's own record is authoritative (S8). Its leader rewrites any missing or outdated entry
// in the catalog, provided that nobody has changed the entry in the meantime. Replica ids that the catalog
// gives out a second time are void, because the group knows which ids it has used (C1).

func confMembers(members []meta.MemberMeta) (out []raftgroup.Member) {
	for _, m := range members {
		out = append(out, raftgroup.Member{Replica: m.Replica, Node: m.Node, Disk: m.Disk})
	}
	return out
}

func metaMembers(members []raftgroup.Member) (out []meta.MemberMeta) {
	for _, m := range members {
		if m.Role != raftgroup.Learner {
			out = append(out, meta.MemberMeta{Replica: m.Replica, Node: m.Node, Disk: m.Disk})
		}
	}
	return out
}

// membership returns the members of a group as its leader reports them.
func (o *replicaTasks) membership(group *raftgroup.Group) meta.Membership {
	conf := group.Conf()
	now := meta.Membership{Index: conf.Index, First: conf.Index == raftgroup.InitialIndex, Last: conf.LastReplica,
		Members: metaMembers(conf.Members), Born: metaMembers(conf.BirthMembers())}
	if rep := o.node.replicas[group.ID()]; rep != nil {
		now.Era = rep.state.Era()
	}
	if s := o.strays[group.ID()]; s != nil {
		for _, m := range s.members {
			if _, member := conf.NodeOf(m.Replica); !member {
				now.Dropped = append(now.Dropped, m)
			}
		}
	}
	return now
}

// record returns what the catalog says of a group, even if that does not list this node.
func (o *replicaTasks) record(id block.GroupID) (meta.GroupMeta, bool) {
	if g, ok := o.groups[id]; ok {
		return g, true
	}
	kv := o.node.groups.Get(meta.GroupKey(id))
	if !kv.Exists() {
		return meta.GroupMeta{}, false
	}
	g, err := meta.DecodeGroup(kv)
	return g, err == nil
}

// reconcile handles a group that this node leads. It writes the group's members to the catalog if the catalog
// lacks them, and drops learners for which the catalog has no order. It returns false if the catalog needs no update.
//
// After finding a difference, and before writing to the catalog, reconcile has a majority confirm that this
// node still leads the group. Otherwise a deposed leader could report a newer member as removed, and that
// member's node would delete its data.
func (o *replicaTasks) reconcile(rep *replica) bool {
	n, id, conf := o.node, rep.key.Group, rep.group.Conf()
	if rep.agreed == conf.Index || !n.groups.Ready() || !rep.group.Current() || conf.Joint() {
		return false
	}
	g, known := o.record(id)
	if !known && n.groups.Get(meta.GroupKey(id)).Exists() {
		return false // of a newer format, or damaged: left to an operator
	}
	now := o.membership(rep.group)
	agrees, strays := known && g.Agrees(now), unordered(conf, g)
	o.watchStrays(rep, strays, agrees && !g.Joining()) // a pending order reports the strays when it ends
	if agrees {
		if len(strays) == 0 {
			rep.agreed = conf.Index
		}
		return false
	}
	at := taskSlot{group: id}
	o.busy[at] = true
	rep.ReadIndex(func(ok bool) {
		delete(o.busy, at)
		if rep.group == nil || !ok || n.stopping {
			return
		}
		if conf := rep.group.Conf(); rep.group.Current() && !conf.Joint() {
			o.notifyMembers(id, o.membership(rep.group))
		}
	})
	return true
}

func (o *replicaTasks) notifyMembers(id block.GroupID, now meta.Membership) {
	n := o.node
	if len(o.groups[id].Surplus) > 0 {
		n.cfg.Log.Info("a group has fewer replicas now", "group", id, "replicas", len(now.Members))
	} else {
		n.counters.Reconciled++
		n.cfg.Log.Warn("the catalog does not know the members of a group, and is corrected; was etcd restored from a backup?",
			"group", id)
	}
	o.notify(taskSlot{group: id}, func() error { return meta.ReconcileGroup(n.ctx, n.cfg.Meta, id, now) }, func() {})
}

// namesake reports whether the catalog's group is a different one from the group that this node holds
// under the same id. A restored catalog may give out a group id again. No replica is created or
// acknowledged for such a group.
func (o *replicaTasks) namesake(g meta.GroupMeta) bool {
	n, is := o.node, false
	for _, d := range n.disks {
		is = is || d.failed == nil && slices.ContainsFunc(d.held(),
			func(rep *replica) bool { return rep.key.Group == g.ID && rep.ofAnother(g) })
	}
	if is && !o.namesakes[g.ID] {
		n.cfg.Log.Warn("not creating a replica, since this node holds another group with that id; was etcd restored from a backup?",
			"group", g.ID)
	}
	o.namesakes[g.ID] = is
	return is
}

// ofAnother reports whether the replica belongs to a group other than g that merely has the same id. Two
// groups are different if they began with different members. ofAnother returns false for a replica that was
// created but never opened.
func (rep *replica) ofAnother(g meta.GroupMeta) bool {
	if !rep.wasOpen() {
		return false
	}
	conf, err := raftgroup.DecodeConf(rep.state.Conf())
	same := func(a, b raftgroup.Member) bool {
		return a.Replica == b.Replica && a.Node == b.Node && a.Disk == b.Disk
	}
	return err == nil && !slices.EqualFunc(conf.BirthMembers(), confMembers(g.BirthMembers()), same)
}

// unordered returns the learners that no order in g adds.
func unordered(conf raftgroup.Conf, g meta.GroupMeta) (strays []meta.MemberMeta) {
	for _, m := range conf.Members {
		is := meta.MemberMeta{Replica: m.Replica, Node: m.Node, Disk: m.Disk}
		ordered := func(r meta.ReplicaMeta) bool { return r.Joining && r.Member() == is }
		if m.Role == raftgroup.Learner && !slices.ContainsFunc(g.Replicas, ordered) {
			strays = append(strays, is)
		}
	}
	return strays
}

// strayLearners holds the learners of one group for which the catalog has no order, and the time at
// which the wait for their order began.
type strayLearners struct {
	members []meta.MemberMeta
	since   clock.Instant
}

// strayTimeout is how long a learner without an order is kept, since this node may not have
// received the order yet.
const strayTimeout = 10 * time.Second

// watchStrays drops learners whose order the catalog has lost.
func (o *replicaTasks) watchStrays(rep *replica, found []meta.MemberMeta, agrees bool) {
	id, now := rep.key.Group, o.node.loop.Now()
	s := o.strays[id]
	switch {
	case len(found) == 0:
		if agrees {
			delete(o.strays, id)
		}
		return
	case s == nil || !slices.Equal(s.members, found):
		o.strays[id] = &strayLearners{members: found, since: now}
		return
	case now.Sub(s.since) < strayTimeout:
		return
	}
	var ids []block.ReplicaID
	for _, m := range found {
		ids = append(ids, m.Replica)
		o.node.cfg.Log.Warn("dropping a new replica that the catalog does not know", "group", id, "replica", m.Replica)
	}
	s.since = now
	rep.group.DropLearners(ids)
}

// Unreconciled returns nil if the metadata store is up to date with all groups led here. Otherwise its
// error, of kind Unavailable, names a group that differs. A group without a leader also causes an
// error, because its state cannot be compared.
func (n *Node) Unreconciled() error {
	if !n.groups.Ready() || !n.catalog.watchCache.Ready() {
		return block.Errorf(block.Unavailable, "node %d has not read the metadata store yet", n.cfg.ID)
	}
	for _, rep := range n.sorted() {
		if rep.group == nil || rep.group.Err() != nil {
			continue // this replica has halted, or is being filled
		}
		if _, _, ok := rep.group.Leader(); !ok {
			return block.Errorf(block.Unavailable, "group %d has no leader", rep.key.Group)
		}
		if !rep.group.Leading() {
			continue
		}
		if !rep.reconciled() {
			return block.Errorf(block.Unavailable, "the metadata store lacks what group %d knows", rep.key.Group)
		}
	}
	return nil
}

// reconciled reports whether the catalog has all that a leader knows.
func (rep *replica) reconciled() bool {
	n := rep.node
	agrees := rep.group.Current() && rep.agreed == rep.group.Conf().Index
	rep.state.EachVolume(func(rec *wire.VolumeRecord) {
		r := n.catalog.record(rep, rec)
		agrees = agrees && n.catalog.agrees(rep, rec.Volume, &r)
	})
	return agrees
}
