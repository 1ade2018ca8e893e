package node

import (
	"cmp"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/seglog"
	"firn.io/firn/internal/block"
)

// remove permanently deletes the local remains of a replica that is no longer a member of its group: first
// its log, so that the disk's log can be truncated, then its state, so that its blocks become free. Only then
// is the catalog told, so that after a crash at any step the removal starts again.
//
// This never removes the last copy of any data. A replica is removed in three cases. First, the group's
// leader has found that the replica is not in the committed membership (meta.EndReplacement); removal then
// waits until all members exist and are healthy (meta.GroupMeta.Whole). Second, the leader has found that
// the group is empty (meta.EndGroup). Third, the replica is blank and can no longer join.
//
// A replica is not removed merely because the catalog does not know it, since etcd may have been
// restored (S8). A restored catalog may also have given the same id to two groups. When the leader of one of
// them writes its members to the catalog, the catalog lists all members of the other group as removed.
// Those replicas hold the only copies of their group's data, so they are closed but kept. So is a replica
// that has diverged (C10).
func (o *replicaTasks) remove(d *disk, g meta.GroupMeta, r meta.ReplicaMeta) {
	n, key, at := o.node, seglog.ReplicaKey{Group: g.ID, Replica: r.Replica}, taskSlot{g.ID, d.id}
	if rep := n.held(key); rep != nil && rep.disk == d {
		seated, another := n.replicas[g.ID] == rep, rep.ofAnother(g)
		if seated {
			rep.retire()
		}
		if another {
			if seated {
				rep.Logger().Warn("a replica is closed and its data are kept: the catalog has another group with that id; was etcd restored from a backup?")
			}
			return
		}
		if rep.diverged() {
			return
		}
		if rep.opening {
			o.busy[at] = true
			n.loop.After(n.cfg.Pace.Maintenance, func() {
				delete(o.busy, at)
				o.follow(g.ID)
			})
			return
		}
	}
	o.busy[at] = true
	d.remove(key, func(bytes int64, err error) {
		delete(o.busy, at)
		if err != nil {
			return // the disk has failed or is closed
		}
		if rep := n.retired[key]; rep != nil && rep.disk == d {
			delete(n.retired, key)
			n.counters.Removed++
			rep.Logger().Info("a replica that is no longer needed has been removed", "bytes", bytes)
		}
		o.notify(at, func() error { return meta.ForgetReplica(n.ctx, n.cfg.Meta, g.ID, r.Replica, d.id) }, func() {})
		// Update the local copy too: if the catalog did not know the replica, the watch reports no change.
		if now, ok := o.groups[g.ID]; ok {
			now.Removed = slices.DeleteFunc(slices.Clone(now.Removed),
				func(k meta.ReplicaMeta) bool { return k.Member() == r.Member() })
			o.groups[g.ID] = now
		}
	})
}

// remove makes the removal of a replica durable on the disk. It first records that the replica must
// never be created again, then removes its log, and then its state, since a state without a log is
// not a replica (see create). done receives the approximate number of data bytes that the replica
// held.
func (d *disk) remove(key seglog.ReplicaKey, done func(bytes int64, err error)) {
	d.confine(key, removedReason, func(err error) {
		if err != nil {
			done(0, err)
			return
		}
		d.WhenIdle(func() { d.removeConfined(key, done) })
	})
}

func (d *disk) removeConfined(key seglog.ReplicaKey, done func(bytes int64, err error)) {
	if err := cmp.Or(d.failed, d.node.ending()); err != nil {
		done(0, err)
		return
	}
	state := d.index.Replica(key)
	again := func() {
		d.node.loop.After(d.node.cfg.Pace.Maintenance, func() { d.WhenIdle(func() { d.removeConfined(key, done) }) })
	}
	if state != nil && state.Pending().Busy {
		again()
		return
	}
	d.busy = true
	end := func(bytes int64, err error) {
		d.busy = false
		done(bytes, err)
	}
	d.log.Remove(key, d.node.nodeErr(func(err error) {
		if err != nil || state == nil {
			end(0, err)
			return
		}
		bytes := state.DataBytes()
		job := d.index.StartRemove(state)
		if job == nil {
			d.busy = false
			again()
			return
		}
		d.run(job, func(err error) {
			d.busy = false
			if err != nil {
				done(0, err)
				return
			}
			d.flushRemoval(func(err error) { done(bytes, err) })
		})
	}))
}

// flushRemoval makes the removal from the index durable. If the file system is full, it retries
// until that works.
func (d *disk) flushRemoval(done func(error)) {
	d.WhenIdle(func() {
		if err := cmp.Or(d.failed, d.node.ending()); err != nil {
			done(err)
			return
		}
		d.busy = true
		d.run(d.index.StartFlush(), func(err error) {
			d.busy = false
			switch {
			case err == nil:
				d.node.counters.Flushes++
				d.log.Poke()
				done(nil)
			case d.failed == nil && noSpace(err):
				d.node.loop.After(d.node.cfg.Pace.Maintenance, func() { d.flushRemoval(done) })
			default:
				done(err)
			}
		})
	})
}

// ending returns an error once the node has begun to stop, else nil.
func (n *Node) ending() error {
	if n.stopping {
		return block.Errorf(block.Canceled, "node %d stops", n.cfg.ID)
	}
	return nil
}
