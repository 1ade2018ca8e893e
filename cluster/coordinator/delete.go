package coordinator

import (
	"context"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// deleteTask is the deletion of one volume, or of one snapshot. A new coordinator sends the deletion to all
// groups again. This is idempotent, and cheaper than recording which groups have confirmed.
type deleteTask struct {
	volume     meta.VolumeMeta
	snapshot   meta.Snapshot // zero: the whole volume
	noResponse int           // groups that have not confirmed
	ctx        context.Context
	cancel     context.CancelFunc
	warned     bool // a warning about the delay was logged
}

// id returns the deletion's key in leaderTerm.deletes.
func (d *deleteTask) id() block.VolumeID {
	if d.snapshot.ID.IsZero() {
		return d.volume.ID
	}
	return d.snapshot.ID
}

// pendingDelete is a queue entry for a deletion that has yet to be sent to one group.
type pendingDelete struct {
	deletion *deleteTask
	group    block.GroupID
}

// delete starts the deletion of a volume or, if s is not zero, of one of its snapshots. It then sends queued
// deletions to their groups, until maxDeletes requests are in flight.
func (l *leaderTerm) delete(v meta.VolumeMeta, s meta.Snapshot) {
	groups := v.Groups()
	d := &deleteTask{volume: v, snapshot: s, noResponse: len(groups)}
	if l.deletes[d.id()] == nil {
		d.ctx, d.cancel = context.WithCancel(l.ctx)
		l.deletes[d.id()] = d
		for _, g := range groups {
			l.pendingDeletes = append(l.pendingDeletes, pendingDelete{d, g})
		}
		if d.noResponse == 0 {
			l.remove(d)
		}
	}
	for len(l.pendingDeletes) > 0 && l.deletesInFlight < maxDeletes {
		next := l.pendingDeletes[0]
		l.pendingDeletes = l.pendingDeletes[1:]
		switch {
		case !l.deleting(next.deletion):
		case l.view.dead(next.group):
			next.deletion.confirmed(l)
		default:
			l.sendDelete(next)
		}
	}
}

// dead reports whether a group has lost all its replicas. Such a group has nothing to delete, and would never answer.
func (w *catalogView) dead(id block.GroupID) bool {
	g, known := w.groups[id]
	well, _ := g.Well()
	return known && well == 0
}

// unlisted reports whether a group is missing from the catalog although all nodes are alive. A group's leader
// would add the missing record. So if the group stays missing, it never had a leader: a restore of etcd
// erased it before its first election. Such a group holds no data, and will never answer.
func (l *leaderTerm) unlisted(id block.GroupID) bool {
	for n := range l.view.nodes {
		if !l.view.live[n] {
			return false
		}
	}
	return !l.groupKeys.Get(meta.GroupKey(id)).Exists()
}

// confirmed notes that a group has none of the volume's data any more.
func (d *deleteTask) confirmed(l *leaderTerm) {
	if d.noResponse--; d.noResponse == 0 {
		l.remove(d)
	}
}

// deleting reports whether a deletion is still in progress.
func (l *leaderTerm) deleting(d *deleteTask) bool { return !l.over && l.deletes[d.id()] == d }

// endDeletion stops the deletion of a volume or snapshot that is gone, or that exists again because etcd was
// restored from a backup. The deletion must not be sent to any more groups.
func (l *leaderTerm) endDeletion(id block.VolumeID) {
	if d := l.deletes[id]; d != nil {
		d.cancel()
		delete(l.deletes, id)
	}
}

// sendDelete sends a deletion to a group. If the group does not answer in time, because it has no
// majority, it goes to the end of the queue so that other groups do not wait for it. There is one
// exception, for the deletion of a whole volume: the group is skipped if it was missing from the
// catalog (see leaderTerm.unlisted) both before the request and after the time-out.
func (l *leaderTerm) sendDelete(u pendingDelete) {
	d := u.deletion
	l.deletesInFlight++
	ctx, cancel := context.WithCancel(d.ctx)
	patience := l.c.cfg.Loop.After(deleteTimeout, cancel)
	tell := l.c.cfg.Deleter.DeleteInGroup
	if g := d.snapshot.Generation; g != 0 {
		tell = func(ctx context.Context, v meta.VolumeMeta, group block.GroupID, done func(error)) {
			l.c.cfg.Deleter.DropInGroup(ctx, v, g, group, done)
		}
	}
	unlisted := d.snapshot.ID.IsZero() && l.unlisted(u.group)
	tell(ctx, d.volume, u.group, func(err error) {
		late := ctx.Err() != nil
		patience.Stop()
		cancel()
		if l.over {
			return
		}
		l.deletesInFlight--
		l.schedule()
		if !l.deleting(d) {
			return
		}
		if err == nil {
			d.confirmed(l)
			return
		}
		if late && unlisted && l.unlisted(u.group) {
			l.c.cfg.Log.Warn("deleting a volume without a group that no node reports; was etcd restored from a backup?",
				"uuid", d.volume.ID, "group", u.group)
			d.confirmed(l)
			return
		}
		if !d.warned {
			d.warned = true
			l.c.cfg.Log.Warn("cannot delete a volume's data in a group yet; trying again",
				"uuid", d.volume.ID, "group", u.group, "err", err)
		}
		l.c.cfg.Loop.After(retryDelay, func() {
			l.pendingDeletes = append(l.pendingDeletes, u)
			l.schedule()
		})
	})
}

func (l *leaderTerm) remove(d *deleteTask) {
	var err error
	l.c.cfg.Loop.Do(loop.Meta, func() {
		if d.snapshot.ID.IsZero() {
			err = meta.RemoveVolume(l.ctx, l.c.cfg.Store, l.guard, d.volume.ID)
		} else {
			err = meta.ForgetSnapshot(l.ctx, l.c.cfg.Store, l.guard, d.volume.ID, d.snapshot.ID)
		}
	}, func() {
		switch {
		case !l.deleting(d):
		case err == nil && d.snapshot.ID.IsZero():
			l.view.dropVolume(d.volume.ID)
			l.endDeletion(d.volume.ID)
			l.schedule()
		case err == nil: // its entry disappears from the mirror soon, which ends the deletion
		case l.failed("remove a deleted volume or snapshot", err):
		default:
			l.c.cfg.Loop.After(retryDelay, func() {
				if l.deleting(d) {
					l.remove(d)
				}
			})
		}
	})
}
