package coordinator

import (
	"maps"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// dismiss takes the next step to remove an unused group, or cancels the removal if the group is needed
// again. Removals begin only once all nodes understand GroupMeta.Ended: an older coordinator could
// assign a volume to an ended group.
func (l *leaderTerm) dismiss() {
	unused, awaited := map[block.GroupID]bool{}, l.view.awaited()
	for id, g := range l.view.groups {
		if l.view.wanted(id) == 0 && !awaited[membersOf(g)] {
			unused[id] = true
		}
	}
	watch(l, l.unused, unused, l.c.cfg.UnusedAfter)
	if l.busy {
		return
	}
	able := l.view.knows(feature.RemoveGroups, false)
	for _, id := range slices.Sorted(maps.Keys(l.view.groups)) {
		g, term := l.view.groups[id], l.guard.Term()
		since, idle := l.unused[id]
		idle = idle && l.c.cfg.Loop.Now().Sub(since) >= l.c.cfg.UnusedAfter && able
		if idle && (g.Settled() && g.Unused != term || g.Leaderless()) || !unused[id] && g.Unused != 0 {
			l.markUnused(g, idle)
			return
		}
	}
}

// awaited returns the replica counts of the volumes that are waiting for groups.
func (w *catalogView) awaited() map[int]bool {
	sizes := map[int]bool{}
	for id := range w.pending {
		if v := w.volumes[id]; v.State != meta.Deleting {
			sizes[v.Replicas] = true
		}
	}
	return sizes
}

// knows reports whether all registered nodes have the feature's catalog level. If liveOnly is true, it
// considers only nodes that are alive.
func (w *catalogView) knows(f feature.Feature, liveOnly bool) bool {
	for id, n := range w.nodes {
		if (!liveOnly || w.live[id]) && n.Catalog < f.CatalogLevel() {
			return false
		}
	}
	return true
}

func (l *leaderTerm) markUnused(g meta.GroupMeta, unused bool) {
	if unused {
		l.c.cfg.Log.Info("removing a group that no volume uses", "group", g.ID)
	}
	l.step("mark an unused group", func() error {
		return meta.SetUnused(l.ctx, l.c.cfg.Store, l.guard, g.ID, unused)
	}, func() bool {
		now, still := l.view.groups[g.ID]
		return !still || now.Unused != g.Unused
	})
}

// forgetAbandoned drops the entry of one former member whose disk was given up. No node will ever report its
// deletion, without which its group could not be removed.
func (l *leaderTerm) forgetAbandoned() {
	if l.busy {
		return
	}
	for _, id := range slices.Sorted(maps.Keys(l.view.remains)) {
		if i := slices.IndexFunc(l.view.remains[id], l.view.abandoned); i >= 0 {
			r := l.view.remains[id][i]
			l.step("forget a replica", func() error {
				return meta.ForgetReplica(l.ctx, l.c.cfg.Store, id, r.Replica, r.Disk)
			}, func() bool { return !slices.Contains(l.view.remains[id], r) })
			return
		}
	}
}

// abandoned reports whether a replica's disk was given up. An unknown disk alone does not prove that, since etcd may
// have been restored (S8). A replica that was ordered while its disk was being given up is not marked as lost.
func (w *catalogView) abandoned(r meta.ReplicaMeta) bool {
	return (r.Lost || !r.Created) &&
		!slices.ContainsFunc(w.nodes[r.Node].Disks, func(d meta.DiskMeta) bool { return d.ID == r.Disk })
}
