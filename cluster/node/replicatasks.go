package node

import (
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// replicaTasks creates each replica that the catalog orders on this node, exactly once (C1), and
// removes those that are no longer members:
//  1. A replica that is ordered, not acknowledged and not here is made durable: first its state in
//     the index, then its identity in the log.
//  2. Its acknowledgement (Created) is written to the catalog. Only then does it open, so that it
//     cannot vote before the catalog knows that it exists.
//  3. A replica that is acknowledged but not on its disk is lost. It is marked as lost and never
//     made again, since it may have cast votes that it no longer remembers.
//  4. A replica whose log or state cannot be trusted is marked as damaged, if its group has a
//     majority without it. It then takes no further part in anything (L4).
//  5. A replica that its group's leader found to be no longer a member is removed from its disk
//     (see remove), and so are all replicas of a group that has ended (unused.go).
//  6. A new replica that is still blank is removed if its group has lost its majority. It then
//     counts as lost, so an unused group can end (meta.GroupMeta.Leaderless).
//
// If this node has several replicas of one group, only the one that has the seat may open
// (activereplica.go).
//
// A replica on the disk that has been open before (as its hard state or its applied index shows)
// needs nothing from the catalog to open again, because it was acknowledged. Replicas that the catalog
// does not know are kept (S8).
type replicaTasks struct {
	node   *Node
	groups map[block.GroupID]meta.GroupMeta
	busy   map[taskSlot]bool // an order is being carried out
	// strays holds, for each group led here, the learners for which the catalog has no order. The leader
	// drops such learners. Their nodes find out when the leader next writes the group's members to the
	// catalog (see reconcile).
	strays map[block.GroupID]*strayLearners
	// namesakes marks each group id for which the catalog orders a replica here, although this node
	// already holds a different group with that id.
	namesakes map[block.GroupID]bool
	// notified is the number of missing replicas that the last call of replicaTasks.synced found.
	notified int
}

// taskSlot identifies the group and the disk for which an order is carried out. Each disk handles one
// order per group at a time, so that a disk that hangs does not hold up the others. The zero disk
// stands for work that a leader does for the whole group.
type taskSlot struct {
	group block.GroupID
	disk  block.DiskID
}

func newReplicaTasks(n *Node) *replicaTasks {
	return &replicaTasks{node: n, groups: make(map[block.GroupID]meta.GroupMeta), busy: make(map[taskSlot]bool),
		strays: make(map[block.GroupID]*strayLearners), namesakes: make(map[block.GroupID]bool)}
}

// changed handles a change in the mirror of groups.
func (o *replicaTasks) changed(kv meta.KV) {
	id, err := meta.ParseGroupKey(kv.Key)
	if rep := o.node.replicas[id]; err == nil && rep != nil {
		rep.agreed = 0
	}
	if !kv.Exists() {
		if err == nil {
			delete(o.groups, id)
		}
		return
	}
	g, err := meta.DecodeGroup(kv)
	if err != nil {
		o.node.cfg.Log.Error("cannot read a group in the catalog, which is ignored", "group", id, "err", err)
		return
	}
	if rep := o.node.replicas[g.ID]; rep != nil && len(g.Surplus) == 0 {
		rep.audit = nil
	}
	g.Removed = append(g.Removed, o.leftovers(g)...)
	here := func(r meta.ReplicaMeta) bool { return r.Node == o.node.cfg.ID }
	if !slices.ContainsFunc(g.Replicas, here) && !slices.ContainsFunc(g.Removed, here) {
		delete(o.groups, g.ID)
		return
	}
	o.groups[g.ID] = g
	if rep := o.node.replicas[g.ID]; rep != nil {
		rep.disks = nil
	}
	o.follow(g.ID)
}

// leftovers returns replicas here that were never open and whose order is gone from the catalog (see
// forgotten). Nobody relies on them, and a restored catalog may have given their ids to replicas on
// other nodes.
func (o *replicaTasks) leftovers(g meta.GroupMeta) (out []meta.ReplicaMeta) {
	for _, d := range o.node.disks {
		if d.failed != nil {
			continue
		}
		for _, rep := range d.held() {
			r := meta.ReplicaMeta{Node: o.node.cfg.ID, Disk: d.id, Replica: rep.key.Replica, Created: true}
			known := func(k meta.ReplicaMeta) bool { return k.Member() == r.Member() }
			if rep.key.Group == g.ID && o.forgotten(rep, g) && !slices.ContainsFunc(g.Removed, known) {
				out = append(out, r)
			}
		}
	}
	return out
}

func (o *replicaTasks) follow(id block.GroupID) {
	n := o.node
	g, ok := o.groups[id]
	if !ok || o.busy[taskSlot{group: id}] || n.stopping {
		return
	}
	if g.Ended {
		o.clear(g)
		return
	}
	// Disks with an order under way are skipped. follow runs again when that order is done.
	for _, r := range g.Removed {
		if d := n.diskOf(r.Disk); r.Node == n.cfg.ID && d != nil && d.usable() &&
			g.Complete() && !o.busy[taskSlot{id, d.id}] {
			o.remove(d, g, r)
		}
	}
	for i := range g.Replicas {
		r := &g.Replicas[i]
		d := n.diskOf(r.Disk)
		if r.Node != n.cfg.ID || d == nil || !d.usable() || o.busy[taskSlot{id, d.id}] {
			continue // on another node, or not usable: repair is up to the coordinator
		}
		if !r.Created && o.namesake(g) {
			continue
		}
		key := seglog.ReplicaKey{Group: id, Replica: r.Replica}
		rep := n.held(key)
		if rep == nil || rep.disk != d {
			if other := n.elsewhere(key, d); other != nil {
				o.reject(id, *r, d, other)
				continue
			}
		}
		switch {
		case rep == nil && !r.Dead() && r.GivenUp && g.MajorityLost(): // no leader is left to drop it from the catalog
			o.lose(id, r.Replica, d.id)
		case rep == nil && (r.Dead() || r.GivenUp && !r.Created):
		case rep == nil && r.Created:
			o.lose(id, r.Replica, d.id)
		case rep == nil:
			o.create(d, g, r.Replica)
		case d.quarantine.list[key] == removedReason: // a crash has interrupted its removal
			o.remove(d, g, *r)
		case r.Dead():
			rep.quarantine()
		case rep.damaged() && o.expendable(g, *r):
			o.condemn(id, rep)
		case !r.Created:
			o.acknowledge(id, r.Replica, d.id)
		case r.Joining && g.MajorityLost() && rep.blank():
			o.remove(d, g, *r)
		case o.activate(rep, g):
			rep.Open()
		}
	}
}

// reject gives up a replica on disk d because another disk of this node has, or had, a replica with
// the same id: the metadata store has given out the id twice. If d already holds its replica, that
// replica stays closed.
func (o *replicaTasks) reject(id block.GroupID, r meta.ReplicaMeta, d, other *disk) {
	if r.Dead() || r.GivenUp && !r.Created || d.log.Replica(seglog.ReplicaKey{Group: id, Replica: r.Replica}) != nil {
		return
	}
	o.node.cfg.Log.Warn("not creating a replica, since another disk of this node has had one with its id; was etcd restored from a backup?",
		"group", id, "replica", r.Replica, "disk", d.id)
	o.lose(id, r.Replica, d.id)
}

// expendable reports whether the group can go on without r.
func (o *replicaTasks) expendable(g meta.GroupMeta, r meta.ReplicaMeta) bool {
	well, members := g.Well()
	return r.Joining || 2*(well-1) > members
}

func (o *replicaTasks) create(d *disk, g meta.GroupMeta, id block.ReplicaID) {
	conf := raftgroup.NewConf(confMembers(g.BirthMembers()))
	at := taskSlot{g.ID, d.id}
	o.busy[at] = true
	d.create(g.ID, id, g.Era, conf.Append(nil), func(rep *replica, err error) {
		delete(o.busy, at)
		if err != nil && block.KindOf(err) == block.Corrupt {
			o.node.cfg.Log.Warn("cannot create a replica, which counts as lost",
				"group", g.ID, "replica", id, "disk", d.id, "err", err)
			o.lose(g.ID, id, d.id)
			return
		}
		if err != nil {
			o.node.cfg.Log.Warn("cannot create a replica", "group", g.ID, "replica", id, "disk", d.id, "err", err)
			return
		}
		o.node.retired[rep.key] = rep // until it gets the seat
		o.acknowledge(g.ID, id, d.id)
	})
}

func (o *replicaTasks) acknowledge(id block.GroupID, replica block.ReplicaID, disk block.DiskID) {
	n := o.node
	o.notify(taskSlot{id, disk}, func() error { return meta.AckReplicaCreated(n.ctx, n.cfg.Meta, id, replica, disk) },
		func() {
			rep := n.held(seglog.ReplicaKey{Group: id, Replica: replica})
			if g, ok := o.groups[id]; rep != nil && rep.disk.id == disk && ok && o.activate(rep, g) {
				rep.Open()
			}
		})
}

// condemn records that a replica cannot be trusted.
func (o *replicaTasks) condemn(id block.GroupID, rep *replica) {
	n, key, disk := o.node, rep.key, rep.disk.id
	rep.Logger().Warn("a replica is damaged, and will be replaced", "err", rep.trouble())
	at := taskSlot{id, disk}
	o.busy[at] = true
	rep.disk.confine(key, rep.trouble().Error(), func(err error) {
		if err != nil {
			delete(o.busy, at)
			return
		}
		o.notifyOr(at, func() error { return meta.MarkReplicaDamaged(n.ctx, n.cfg.Meta, id, key.Replica, disk) },
			func() {}, func(err error) {
				if block.KindOf(err) == block.Busy { // the group needs the replica: let a later start open it
					rep.disk.confine(key, "", func(error) {})
				}
			})
	})
}

func (o *replicaTasks) lose(id block.GroupID, replica block.ReplicaID, disk block.DiskID) {
	n := o.node
	n.cfg.Log.Warn("a replica is no longer on its disk, and counts as lost",
		"group", id, "replica", replica, "disk", disk)
	o.notify(taskSlot{id, disk}, func() error { return meta.MarkReplicaLost(n.ctx, n.cfg.Meta, id, replica, disk) },
		func() {})
}

// notify records something about a group in the catalog, by calling write. It retries until the
// write succeeds or the catalog reports that the order is gone. done runs after a success.
func (o *replicaTasks) notify(at taskSlot, write func() error, done func()) {
	o.notifyOr(at, write, done, func(error) {})
}

// notifyOr is like tell, but also calls failed after each failed attempt.
func (o *replicaTasks) notifyOr(at taskSlot, write func() error, done func(), failed func(error)) {
	n, id := o.node, at.group
	o.busy[at] = true
	var err error
	n.loop.Do(loop.Meta, func() { err = write() }, func() {
		switch {
		case n.stopping:
		case err == nil:
			delete(o.busy, at)
			done()
			// Call follow again once the watch has delivered this change: orders that arrived in the
			// meantime were skipped.
			n.loop.After(metaRetry, func() { o.follow(id) })
		case block.KindOf(err) == block.NotFound || block.KindOf(err) == block.Invalid:
			delete(o.busy, at)
			n.cfg.Log.Debug("the catalog has changed before a report on a group", "group", id, "err", err)
			n.loop.After(metaRetry, func() { o.follow(id) }) // by then the watch has delivered this change
		default:
			n.cfg.Log.Debug("cannot write a report on a group into the catalog; it is tried again",
				"group", id, "err", err)
			failed(err)
			n.loop.After(metaRetry, func() {
				delete(o.busy, at)
				o.follow(id)
			})
		}
	})
}

// disksOf returns the known disks that hold replicas of rep's group. If the group's order is
// unknown, it returns only rep's own disk.
func (o *replicaTasks) disksOf(rep *replica) []block.DiskID {
	if g, ok := o.groups[rep.key.Group]; ok {
		if rep.disks == nil {
			for _, r := range g.Replicas {
				if !r.Dead() {
					rep.disks = append(rep.disks, r.Disk)
				}
			}
		}
		return rep.disks
	}
	return []block.DiskID{rep.disk.id}
}
