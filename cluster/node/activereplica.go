package node

import (
	"cmp"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// A node may hold several replicas of one group, under different ids: one that was replaced, and the
// one created in its place. Only one of them has the group's seat, which is the right to open. The
// choice never affects safety, since the group sees the others as if their node were down (C1). It only
// affects availability.
//
// When a node starts, undamaged replicas take precedence. Among those, a replica that is a voter
// according to its own state takes precedence. So a new replica that has not been filled yet leaves the
// seat to the complete one that it was to replace. Among equals, the newest takes precedence.
//
// While the node runs, the seat moves if the metadata store reports that its holder is out of the group for
// good (replicaTasks.activate), or if the holder has known no leader for a long time (takeTurns). In
// the latter case the group may need the closed replica for a majority: that replica may have been made
// a voter without knowing it.

// activeReplicaTimeout is how long the holder of a seat may go without a leader before the seat passes
// to another replica. It is longer than an election takes. If the holder is the replica that takes
// precedence at startup, its wait doubles each time it loses the seat, up to maxActiveReplicaTimeout.
// The reason is that the group may simply lack a majority, and moving the seat does not help then.
const (
	activeReplicaTimeout    = 5 * time.Second
	maxActiveReplicaTimeout = time.Minute
)

// addReplica registers a replica found on a disk.
func (n *Node) addReplica(rep *replica) {
	was := n.replicas[rep.key.Group]
	if twin := n.held(rep.key); twin != nil {
		n.addTwin(rep, twin)
		return
	}
	switch {
	case was == nil:
		n.setActiveReplica(rep.key.Group, rep)
		return
	case rep.before(was):
		n.sit(rep)
	default:
		n.retired[rep.key] = rep
		was, rep = rep, was
	}
	was.Logger().Info("a second replica of a group stays closed")
}

// addTwin keeps one of two replicas with the same id on two disks. This happens if a restored metadata store
// ordered the id again while the first disk was away. addTwin prefers the replica that is a member of the
// group according to its own state (see isMember). The other is a duplicate and stays closed, whatever
// happens to the one that was kept (C1).
func (n *Node) addTwin(rep, twin *replica) {
	other := rep
	if rep.isMember() && !twin.isMember() {
		other = twin
		if n.replicas[rep.key.Group] == twin {
			n.setActiveReplica(rep.key.Group, rep)
		} else {
			n.retired[rep.key] = rep
		}
	}
	other.Logger().Warn("two disks have the same replica, and this one stays closed")
}

// isMember reports whether the membership stored in the replica's own state lists the replica's id together
// with its disk.
func (rep *replica) isMember() bool {
	conf, err := raftgroup.DecodeConf(rep.state.Conf())
	return err == nil && slices.ContainsFunc(conf.Members, func(m raftgroup.Member) bool {
		return m.Replica == rep.key.Replica && m.Disk == rep.disk.id
	})
}

// before reports whether rep takes precedence over o for the seat when the node starts. Both must belong to
// the same group.
func (rep *replica) before(o *replica) bool {
	switch {
	case rep.damaged() != o.damaged():
		return o.damaged()
	case rep.votes() != o.votes():
		return rep.votes()
	}
	return rep.key.Replica > o.key.Replica
}

// votes reports whether the replica is a voter according to its own state.
func (rep *replica) votes() bool {
	conf, err := raftgroup.DecodeConf(rep.state.Conf())
	return err == nil && conf.Votes(rep.key.Replica)
}

// held returns a replica that this node holds, closed or not, or nil.
func (n *Node) held(key seglog.ReplicaKey) *replica {
	if rep := n.replicas[key.Group]; rep != nil && rep.key == key {
		return rep
	}
	return n.retired[key]
}

// elsewhere returns a disk of this node other than d that has, or had, a replica with the same id,
// or nil. A restored metadata store may give out an id a second time. Only one of the two replicas
// may ever open, since the group cannot tell them apart (C1).
func (n *Node) elsewhere(key seglog.ReplicaKey, d *disk) *disk {
	for _, o := range n.disks {
		if o == d || o.log == nil {
			continue
		}
		if o.quarantine.bars(key) || o.log.Replica(key) != nil ||
			o.index.Replica(key) != nil { // in the index only: it is being created
			return o
		}
	}
	return nil
}

// sit gives rep the seat of its group.
func (n *Node) sit(rep *replica) {
	if was := n.replicas[rep.key.Group]; was != nil && was != rep {
		was.retire()
	}
	delete(n.retired, rep.key)
	n.setActiveReplica(rep.key.Group, rep)
}

// setActiveReplica sets which replica of a group may open here. nil means none.
func (n *Node) setActiveReplica(g block.GroupID, rep *replica) {
	n.sortedReplicas = nil
	if rep == nil {
		delete(n.replicas, g)
		return
	}
	n.replicas[g] = rep
}

// activate tries to give rep the seat of its group, and reports whether rep has it. The current holder
// keeps the seat unless its disk hangs or the metadata store indicates that it is out of the group for
// good. If the holder is a healthy member, rep stays closed, and the order for rep is given up.
func (o *replicaTasks) activate(rep *replica, g meta.GroupMeta) bool {
	n := o.node
	was := n.replicas[g.ID]
	if was == nil || was == rep || was.disk.hang.out || o.ended(was) || o.unknown(was, g) {
		n.sit(rep)
		return true
	}
	return false
}

// unknown reports whether the catalog lists rep neither as a member nor in an order, even though the
// catalog's member list is at least as recent as rep's own. This means that the catalog was restored
// from a backup older than the replica's order, and the group's leader will drop the replica. If the
// replica became a voter nevertheless, takeTurns lets it open.
func (o *replicaTasks) unknown(rep *replica, g meta.GroupMeta) bool {
	conf, err := raftgroup.DecodeConf(rep.state.Conf())
	return err == nil && cmp.Or(g.ConfVersion, raftgroup.InitialIndex) >= conf.Index && !rep.in(g)
}

// in reports whether the metadata store names the replica as a member of its group or in an order.
func (rep *replica) in(g meta.GroupMeta) bool {
	return slices.ContainsFunc(g.Replicas,
		func(r meta.ReplicaMeta) bool { return r.Replica == rep.key.Replica && r.Disk == rep.disk.id })
}

// forgotten reports whether a replica was never open and has no order any more. Then the metadata
// store was restored from a backup older than the order.
func (o *replicaTasks) forgotten(rep *replica, g meta.GroupMeta) bool {
	return !rep.opening && rep.group == nil && !rep.wasOpen() && !rep.in(g)
}

// ended reports whether, according to the metadata store, a replica is out of its group for good.
func (o *replicaTasks) ended(rep *replica) bool {
	g := o.groups[rep.key.Group]
	same := func(r meta.ReplicaMeta) bool { return r.Replica == rep.key.Replica && r.Disk == rep.disk.id }
	i := slices.IndexFunc(g.Replicas, same)
	return i >= 0 && (g.Replicas[i].Dead() || g.Ended) || slices.ContainsFunc(g.Removed, same)
}

// takeTurns gives the seat to the group's next replica here, in the order of their ids, if the
// holder has known no leader for too long.
func (n *Node) takeTurns(now clock.Instant) {
	next := make(map[block.GroupID]*replica)
	for _, key := range sortedFunc(n.retired, seglog.ReplicaKey.Compare) {
		rep := n.retired[key]
		_, confined := rep.disk.quarantine.list[key] // in quarantine, perhaps because it is being removed
		if confined || rep.halted != nil || !rep.disk.usable() || n.tasks.ended(rep) || !rep.wasOpen() {
			continue
		}
		holder, first := n.replicas[key.Group], next[key.Group]
		if first == nil || holder != nil && first.key.Replica < holder.key.Replica && holder.key.Replica < key.Replica {
			next[key.Group] = rep
		}
	}
	for _, id := range sortedKeys(next) {
		if holder := n.replicas[id]; holder == nil || holder.hasWaited(now) {
			n.giveTurn(next[id], holder)
		}
	}
}

func (n *Node) giveTurn(rep, holder *replica) {
	if holder != nil {
		if holder.before(rep) {
			holder.timeout = min(2*max(holder.timeout, activeReplicaTimeout), maxActiveReplicaTimeout)
		}
		rep.Logger().Info("a replica opens in place of another one, which has not heard from a leader for long")
	}
	n.sit(rep)
	rep.silentSince = 0
	rep.Open()
}

// hasWaited reports whether the replica is open and has known no leader for at least rep.patience.
func (rep *replica) hasWaited(now clock.Instant) bool {
	if rep.group == nil {
		rep.silentSince = 0
		return false
	}
	if _, leader, _ := rep.group.Leader(); leader != 0 {
		rep.silentSince, rep.timeout = 0, activeReplicaTimeout
		return false
	}
	if rep.silentSince == 0 {
		rep.silentSince = now
	}
	return now.Sub(rep.silentSince) >= max(rep.timeout, activeReplicaTimeout)
}
