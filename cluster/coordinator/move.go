package coordinator

import (
	"maps"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// maxIncoming bounds how many replicas are being moved or added to one disk at the same time. It keeps the
// disk's queue short, so that the replacement of a lost replica never has to wait long.
const maxIncoming = 2

// improve orders new replicas for one healthy group: additional ones if a volume wants more, or a
// replacement for a replica on a disk that is being drained. It does nothing while a node runs an older
// build, because that node would cancel these orders if it became the coordinator.
func (l *leaderTerm) improve() {
	if l.busy || !l.view.knows(feature.MoveReplicas, true) {
		return
	}
	var sound, targets []placement.Disk
	for _, id := range slices.Sorted(maps.Keys(l.view.groups)) {
		g, want := l.view.groups[id], l.view.wanted(id)
		leaving := slices.IndexFunc(g.Replicas,
			func(r meta.ReplicaMeta) bool { return l.view.drains.Has(r.Node, r.Disk) })
		if leaving < 0 && len(g.Replicas) >= want || !g.Complete() || !l.allBack(g) {
			continue
		}
		if sound == nil {
			sound, targets = l.sound(), l.targets()
		}
		if len(g.Replicas) < want {
			if l.grow(g, want, sound, targets) {
				return
			}
		} else if at, ok := l.locationFor(g, g.Replicas[leaving], l.view.bestZones(g, sound, targets)); ok {
			r := g.Replicas[leaving]
			l.c.cfg.Log.Info("moving a replica off a disk that is being drained",
				"group", g.ID, "replica", r.Replica, "from", r.Node, "to", at.Node)
			l.replace(g, r, at, meta.ReplaceReplica)
			return
		}
	}
}

// bestZones is placement.InBestZones for a group whose replicas on drained disks are about to leave.
func (w *catalogView) bestZones(g meta.GroupMeta, sound, targets []placement.Disk) []placement.Disk {
	var staying []placement.Disk
	sound = slices.Clone(sound)
	for _, r := range g.Replicas {
		sound = slices.DeleteFunc(sound, func(d placement.Disk) bool { return d.Node == r.Node })
		if !w.drains.Has(r.Node, r.Disk) {
			staying = append(staying, placement.Disk{Node: r.Node, Zone: w.nodes[r.Node].Zone, Disk: r.Disk})
		}
	}
	return placement.InBestZones(sound, targets, staying)
}

// allBack reports whether all replicas of a group are on running nodes and working disks.
func (l *leaderTerm) allBack(g meta.GroupMeta) bool {
	return !slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return !l.back(r) })
}

// wanted returns the highest number of replicas that a volume in the group wants.
func (w *catalogView) wanted(id block.GroupID) int {
	uses := w.uses[id]
	for n := len(uses) - 1; n > 0; n-- {
		if uses[n] > 0 {
			return n
		}
	}
	return 0
}

// grow orders the replicas that a group lacks, all at once, because a group of two replicas would survive no
// more failures than a group of one. It returns false if the replicas cannot all be placed now.
func (l *leaderTerm) grow(g meta.GroupMeta, want int, sound, targets []placement.Disk) bool {
	var others []placement.Disk
	for _, r := range g.Replicas {
		others = append(others, placement.Disk{Node: r.Node, Zone: l.view.nodes[r.Node].Zone, Disk: r.Disk})
	}
	var at []meta.ReplicaLocation
	for len(others) < want {
		d, ok := placement.PlaceReplica(placement.InBestZones(sound, targets, others), others)
		if !ok {
			return false
		}
		others, at = append(others, d), append(at, meta.ReplicaLocation{Node: d.Node, Disk: d.Disk})
	}
	l.c.cfg.Log.Info("adding replicas, since a volume wants more", "group", g.ID, "from", len(g.Replicas), "to", want)
	l.c.tasksIssued += uint64(len(at))
	l.step("add replicas", func() error {
		return meta.AddReplicas(l.ctx, l.c.cfg.Store, l.guard, g.ID, g.ConfVersion, at)
	}, func() bool {
		now, still := l.view.groups[g.ID]
		return !still || now.Joining() || now.ConfVersion != g.ConfVersion
	})
	return true
}

// targets returns the disks that can take a moved or added replica now.
func (l *leaderTerm) targets() []placement.Disk {
	incoming := map[block.DiskID]int{}
	for _, g := range l.view.groups {
		for _, r := range g.Replicas {
			if r.Joining {
				incoming[r.Disk]++
			}
		}
	}
	return slices.DeleteFunc(l.sound(),
		func(d placement.Disk) bool { return incoming[d.Disk] >= maxIncoming })
}
