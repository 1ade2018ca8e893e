package coordinator

import (
	"context"
	"maps"
	"slices"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// membersOf returns the number of members, not counting joining replicas.
func membersOf(g meta.GroupMeta) int {
	n := 0
	for _, r := range g.Replicas {
		if !r.Joining {
			n++
		}
	}
	return n
}

// repair orders a new replica for one group that has permanently lost one, or gives up one such
// order. This includes groups that are still being created: once a majority of its replicas exists, such a
// group accepts a new replica like any other group.
func (l *leaderTerm) repair() {
	l.watchAbsent()
	l.watchAway()
	if l.busy {
		return
	}
	for _, id := range slices.Sorted(maps.Keys(l.view.groups)) {
		if l.repairGroup(l.view.groups[id]) {
			return
		}
	}
}

// repairGroup takes the next step for one group. It returns false if there is nothing to do.
func (l *leaderTerm) repairGroup(g meta.GroupMeta) bool {
	if g.Joining() {
		for _, r := range g.Replicas {
			if r.Joining && !r.GivenUp && (l.hopeless(r) || l.needless(g, r) || l.misplaced(g, r)) {
				l.giveUp(g, r)
				return true
			}
		}
		return false
	}
	if !l.hasMajority(g) {
		return false // no majority is left to accept a new replica: see firn health
	}
	for _, r := range g.Replicas {
		if !l.gone(r) {
			continue
		}
		if at, ok := l.locationFor(g, r, l.sound()); ok {
			l.c.cfg.Log.Info("replacing a lost or damaged replica",
				"group", g.ID, "replica", r.Replica, "from", r.Node, "to", at.Node)
			l.replace(g, r, at, meta.ReplaceReplica)
			return true
		}
	}
	return false
}

// hasMajority reports whether most members of a group are not gone.
func (l *leaderTerm) hasMajority(g meta.GroupMeta) bool {
	left := 0
	for _, r := range g.Replicas {
		if !r.Joining && !l.gone(r) {
			left++
		}
	}
	return 2*left > membersOf(g)
}

// watchAbsent records when each disk went missing from its running node.
func (l *leaderTerm) watchAbsent() {
	missing := map[block.DiskID]bool{}
	for id, n := range l.view.nodes {
		for _, d := range n.Disks {
			if d.Absent && l.view.live[id] {
				missing[d.ID] = true
			}
		}
	}
	watch(l, l.absent, missing, l.c.cfg.AbsentAfter)
}

// watchAway records when each node went down.
func (l *leaderTerm) watchAway() {
	away := map[block.NodeID]bool{}
	for id := range l.view.nodes {
		if !l.view.live[id] {
			away[id] = true
		}
	}
	watch(l, l.away, away, l.c.cfg.AbsentAfter, l.c.cfg.ReplaceAfter)
}

// watch tracks how long items have been missing. It adds each newly missing item to the map named since, with
// the current time, and deletes the items that are back. For each newly missing item, it also schedules l.work
// to run after each of the given durations.
func watch[K comparable](l *leaderTerm, since map[K]clock.Instant, missing map[K]bool, after ...time.Duration) {
	for k := range missing {
		if _, known := since[k]; known {
			continue
		}
		since[k] = l.c.cfg.Loop.Now()
		for _, d := range after {
			if d > 0 {
				l.c.cfg.Loop.After(d, l.schedule)
			}
		}
	}
	for k := range since {
		if !missing[k] {
			delete(since, k)
		}
	}
}

// dead reports whether a replica will never come back: it was not found on its disk, it cannot be
// trusted, its disk failed, or its node has been running without the disk for too long.
func (l *leaderTerm) dead(r meta.ReplicaMeta) bool {
	if r.Dead() || l.view.abandoned(r) {
		return true
	}
	for _, d := range l.view.nodes[r.Node].Disks {
		if d.ID == r.Disk {
			since, missing := l.absent[d.ID]
			return d.Failed || missing && l.c.cfg.Loop.Now().Sub(since) >= l.c.cfg.AbsentAfter
		}
	}
	return false
}

// gone reports whether a member must be replaced. If its node is merely down or slow, the coordinator
// waits for ReplaceAfter, or for AbsentAfter if the node or the member's disk is being drained.
func (l *leaderTerm) gone(r meta.ReplicaMeta) bool {
	return l.dead(r) || l.view.drains.Has(r.Node, r.Disk) && l.awayFor(r.Node, l.c.cfg.AbsentAfter) ||
		l.c.cfg.ReplaceAfter > 0 && l.awayFor(r.Node, l.c.cfg.ReplaceAfter)
}

// hopeless reports whether a replica that is not a member yet should be created elsewhere. Such a replica has
// no data worth waiting for.
func (l *leaderTerm) hopeless(r meta.ReplicaMeta) bool {
	return l.dead(r) || l.awayFor(r.Node, l.c.cfg.AbsentAfter) || slices.ContainsFunc(l.view.nodes[r.Node].Disks,
		func(d meta.DiskMeta) bool { return d.ID == r.Disk && d.Suspended })
}

// misplaced reports whether a joining replica should be given up because its disk is being drained. It would have
// to move again, and if the disk is full, its copy would never end. A repair goes on if it has no other place.
// The same holds for a replacement behind a bad link.
func (l *leaderTerm) misplaced(g meta.GroupMeta, joining meta.ReplicaMeta) bool {
	drained := l.view.drains.Has(joining.Node, joining.Disk)
	if !drained && (!l.view.badLinks[joining.Node] || g.Growing()) {
		return false
	}
	i := slices.IndexFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Leaving && l.gone(r) })
	if i < 0 {
		return true
	}
	lost := g.Replicas[i]
	g.Replicas = slices.DeleteFunc(slices.Clone(g.Replicas), func(r meta.ReplicaMeta) bool { return r.Joining })
	at, elsewhere := l.locationFor(g, lost, l.sound())
	return elsewhere && (drained || !l.view.badLinks[at.Node])
}

// needless reports whether a joining replica is no longer needed. For a replacement, that is so if the member
// to be replaced is back, and either the joining replica has not been created yet or both are on the same node
// (which can open only one of them). For a balancing move, it is so if the group has lost another replica,
// since the repair comes first. The same holds for a drain and for added replicas, if the group can be repaired.
// Added replicas are also needless once no volume asks for them.
func (l *leaderTerm) needless(g meta.GroupMeta, joining meta.ReplicaMeta) bool {
	lostAnother := slices.ContainsFunc(g.Replicas,
		func(r meta.ReplicaMeta) bool { return !r.Joining && !r.Leaving && l.gone(r) })
	if g.Growing() && membersOf(g) >= l.view.wanted(g.ID) {
		return true
	}
	if moving(g) {
		return lostAnother
	}
	repairing := slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Leaving && l.gone(r) })
	if lostAnother && !repairing && l.hasMajority(g) {
		return true
	}
	for _, r := range g.Replicas {
		if r.Leaving && l.back(r) && !l.view.drains.Has(r.Node, r.Disk) &&
			(!joining.Created || joining.Node == r.Node) {
			return true
		}
	}
	return false
}

func (l *leaderTerm) back(r meta.ReplicaMeta) bool {
	return !r.Dead() && l.view.live[r.Node] &&
		slices.ContainsFunc(l.view.nodes[r.Node].Disks, func(d meta.DiskMeta) bool {
			return d.ID == r.Disk && !d.Failed && !d.Absent
		})
}

func (l *leaderTerm) awayFor(id block.NodeID, d time.Duration) bool {
	since, away := l.away[id]
	return away && l.c.cfg.Loop.Now().Sub(since) >= d
}

// sound returns the disks that can take a replacement. A replacement may take a disk beyond MaxGroupsPerDisk,
// because replacing a lost replica matters more than the limit.
func (l *leaderTerm) sound() []placement.Disk {
	return l.view.disks(0, 2*l.c.cfg.MaxGroupsPerDisk, true)
}

// locationFor chooses one of disks for the replica that replaces old, taking into account where the remaining
// replicas are. It also excludes the nodes of other replicas that are gone: those replicas stay members until
// they are replaced, their disks may come back, and a node can open only one replica of a group.
func (l *leaderTerm) locationFor(g meta.GroupMeta, old meta.ReplicaMeta, disks []placement.Disk) (meta.ReplicaLocation,
	bool) {
	var others []placement.Disk
	for _, r := range g.Replicas {
		if !l.gone(r) && !l.view.drains.Has(r.Node, r.Disk) {
			others = append(others, placement.Disk{Node: r.Node, Zone: l.view.nodes[r.Node].Zone, Disk: r.Disk})
		}
	}
	disks = slices.DeleteFunc(slices.Clone(disks), func(d placement.Disk) bool {
		return slices.ContainsFunc(g.Replicas,
			func(r meta.ReplicaMeta) bool { return r.Node == d.Node && (r.Replica != old.Replica || !l.gone(r)) })
	})
	d, ok := placement.PlaceReplica(slices.DeleteFunc(slices.Clone(disks),
		func(d placement.Disk) bool { return l.view.badLinks[d.Node] }), others)
	if !ok && l.gone(old) { // a replica behind a bad link is better than none
		d, ok = placement.PlaceReplica(disks, others)
	}
	return meta.ReplicaLocation{Node: d.Node, Disk: d.Disk}, ok
}

// replaceFunc is meta.ReplaceReplica or meta.BalanceReplica.
type replaceFunc func(context.Context, meta.Store, meta.Guard, block.GroupID, uint64, block.ReplicaID,
	meta.ReplicaLocation) error

func (l *leaderTerm) replace(g meta.GroupMeta, old meta.ReplicaMeta, at meta.ReplicaLocation, order replaceFunc) {
	l.c.tasksIssued++
	l.step("replace a replica", func() error {
		return order(l.ctx, l.c.cfg.Store, l.guard, g.ID, g.ConfVersion, old.Replica, at)
	}, func() bool {
		now, still := l.view.groups[g.ID]
		return !still || now.Joining() || now.ConfVersion != g.ConfVersion
	})
}

func (l *leaderTerm) giveUp(g meta.GroupMeta, joining meta.ReplicaMeta) {
	l.c.cfg.Log.Info("giving up a new replica, to make it elsewhere",
		"group", g.ID, "replica", joining.Replica, "peer", joining.Node)
	l.c.givenUp++
	l.step("give a replacement up", func() error {
		return meta.AbandonReplacement(l.ctx, l.c.cfg.Store, l.guard, g.ID, joining.Replica)
	}, func() bool {
		now, still := l.view.groups[g.ID]
		return !still || !slices.ContainsFunc(now.Replicas, func(r meta.ReplicaMeta) bool {
			return r.Joining && r.Replica == joining.Replica && !r.GivenUp
		})
	})
}
