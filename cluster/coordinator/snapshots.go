package coordinator

import (
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

func (l *leaderTerm) snapshotsChanged(kv meta.KV) error {
	id, err := meta.ParseSnapshotsKey(kv.Key)
	if err != nil {
		return err
	}
	was := l.view.snapshots[id]
	delete(l.view.snapshots, id)
	now, err := meta.DecodeSnapshots(kv)
	if err != nil {
		return err
	}
	idle := func(s meta.Snapshot) bool { return s.State == meta.SnapshotReady }
	if slices.ContainsFunc(now.Snapshots, func(s meta.Snapshot) bool { return !idle(s) }) {
		l.view.snapshots[id] = now
	}
	for _, s := range was.Snapshots {
		same := func(n meta.Snapshot) bool { return n.ID == s.ID && n.State == s.State }
		if !slices.ContainsFunc(now.Snapshots, same) {
			l.endDeletion(s.ID)
		}
	}
	return nil
}

// dropSnapshots removes the snapshots that are due for removal. It keeps a snapshot whose gateway died while
// taking it: if etcd was restored from a backup, the snapshot may in fact be finished and have clones.
// Such a snapshot becomes ready once the volume has a new owner, because that owner fences all groups with a
// higher generation before its first write. The parameter complete is true if the catalog is known to list all
// clones. No deletion starts without that.
func (l *leaderTerm) dropSnapshots(complete bool) {
	ids := make([]block.VolumeID, 0, len(l.view.snapshots))
	for id := range l.view.snapshots {
		ids = append(ids, id)
	}
	slices.SortFunc(ids, func(a, b block.VolumeID) int { return slices.Compare(a[:], b[:]) })
	for _, id := range ids {
		v, known := l.view.volumes[id]
		if !known || v.State != meta.Ready {
			continue
		}
		for _, s := range l.view.snapshots[id].Snapshots {
			switch {
			case s.State == meta.SnapshotRemoving:
				if complete {
					l.delete(v, s)
				}
			case s.State == meta.SnapshotRetained && l.view.clones[snapshotKey{id, s.Generation}] == 0:
				l.changeSnapshot(s.ID, "remove a snapshot after its last clone", func() error {
					return meta.ReleaseSnapshot(l.ctx, l.c.cfg.Store, l.guard, id, s.ID)
				})
			case s.State == meta.SnapshotTaking && v.Holder != 0 && s.Taker != v.Holder &&
				v.Generation > s.Generation:
				l.changeSnapshot(s.ID, "keep a snapshot whose gateway is gone", func() error {
					return meta.RecoverSnapshot(l.ctx, l.c.cfg.Store, l.guard, id, s)
				})
			}
		}
	}
}

// hasAllClones reports whether the catalog certainly lists all clones. After a restore from a backup,
// each group reports the clones that the backup lacks as soon as it has a leader.
func (l *leaderTerm) hasAllClones() bool {
	now := l.c.cfg.Loop.Now()
	switch {
	case l.view.awaitsGroups(), len(l.damaged) > 0:
		l.complete = 0
		return false
	case l.complete == 0:
		l.complete = now.Add(settleTime)
		l.scheduleAt(l.complete)
	}
	return now >= l.complete
}

// awaitsGroups reports whether a group has no majority, but would have one if nodes came back.
func (w *catalogView) awaitsGroups() bool {
	for _, g := range w.groups {
		well, members := g.Well()
		alive := 0
		for _, r := range g.Replicas {
			if !r.Joining && !r.Dead() && w.live[r.Node] {
				alive++
			}
		}
		if g.Formed() && well > members/2 && alive <= members/2 {
			return true
		}
	}
	return false
}

// changeSnapshot runs a step that changes the state of a snapshot. The step may find nothing to do,
// since the mirrors can be behind, so the snapshot is looked at again later.
func (l *leaderTerm) changeSnapshot(id block.VolumeID, what string, step func() error) {
	if l.changing[id] {
		return
	}
	l.changing[id] = true
	var err error
	l.c.cfg.Loop.Do(loop.Meta, func() { err = step() }, func() {
		delete(l.changing, id)
		if !l.over && (err == nil || !l.failed(what, err)) {
			l.c.cfg.Loop.After(retryDelay, l.schedule)
		}
	})
}
