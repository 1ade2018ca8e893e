package coordinator

import (
	"context"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// leaderTerm is the work of one elected term. Only one layout change is in progress at a time. So
// each plan knows the result of the previous one, and volumes created at the same time do not all
// choose the same groups. Deletions run in parallel.
type leaderTerm struct {
	c      *Coordinator
	guard  meta.Guard
	ctx    context.Context // ends with the leadership
	cancel context.CancelFunc
	over   bool

	view        *catalogView
	watchCaches []*meta.WatchCache
	// groupKeys is the mirror of the groups. Unlike the view, it includes groups that have ended.
	groupKeys *meta.WatchCache
	// busy is true during a layout change and during the pause after a failed one. The function arrived is set
	// once the change has succeeded. It reports whether the mirrors show the change yet.
	busy            bool
	arrived         func() bool
	scheduled       bool
	deletes         map[block.VolumeID]*deleteTask
	changing        map[block.VolumeID]bool         // snapshots whose state is being changed
	pendingDeletes  []pendingDelete                 // in the order in which they will be sent
	absent          map[block.DiskID]clock.Instant  // when this coordinator first saw the disk missing
	away            map[block.NodeID]clock.Instant  // when this coordinator first saw the node down
	unused          map[block.GroupID]clock.Instant // when this coordinator first found no volume in the group
	settled         clock.Instant                   // when layout changes may begin; 0: unknown yet
	complete        clock.Instant                   // when the catalog will list all clones; 0: a group has no majority
	restored        int                             // the sum of the mirrors' Restored counts
	deletesInFlight int                             // groups currently processing a deletion
	measure         usageSurvey
	// informed is true once all groups have had a chance to add missing records to the catalog. That is counted
	// from the election or from etcd's last restore, whichever is later. From then on, a volume that the
	// catalog shows in its first generation has never had a snapshot, and so has no clones.
	informed bool
	// damaged has the keys that cannot be read. They may need any snapshot or group, so those stay (D1).
	damaged map[string]bool
}

func newLeadership(c *Coordinator, guard meta.Guard) *leaderTerm {
	l := &leaderTerm{
		c:        c,
		guard:    guard,
		damaged:  map[string]bool{},
		view:     newView(guard.Term()),
		deletes:  map[block.VolumeID]*deleteTask{},
		changing: map[block.VolumeID]bool{},
		absent:   map[block.DiskID]clock.Instant{},
		away:     map[block.NodeID]clock.Instant{},
		unused:   map[block.GroupID]clock.Instant{},
	}
	for _, m := range []struct {
		prefix  string
		changed func(meta.KV) error
	}{
		{meta.NodesPrefix, l.nodeChanged},
		{meta.LivePrefix, l.liveChanged},
		{meta.DrainsPrefix, l.view.drains.Change},
		{meta.GroupsPrefix, l.groupChanged},
		{meta.SnapshotsPrefix, l.snapshotsChanged},
		{meta.VolumesPrefix, l.volumeChanged},
	} {
		l.watchCaches = append(l.watchCaches, meta.NewWatchCache(c.cfg.Loop, c.cfg.Store, m.prefix, func(kv meta.KV) {
			delete(l.damaged, kv.Key)
			if err := m.changed(kv); err != nil {
				if kv.Exists() && block.KindOf(err) == block.Corrupt {
					l.damaged[kv.Key] = true
				}
				c.cfg.Log.Error("cannot read an entry in the catalog, which is ignored", "err", err)
			}
		}, l.schedule))
		if m.prefix == meta.GroupsPrefix {
			l.groupKeys = l.watchCaches[len(l.watchCaches)-1]
		}
	}
	return l
}

func (l *leaderTerm) start() {
	l.c.cfg.Log.Info("this node is the coordinator now")
	l.ctx, l.cancel = context.WithCancel(l.c.ctx)
	for _, m := range l.watchCaches {
		m.Start(l.ctx)
	}
	l.relistLater()
	l.ageTrash()
	l.placeLeaders()
}

func (l *leaderTerm) stop() {
	l.over = true
	for _, m := range l.watchCaches {
		m.Stop()
	}
	l.cancel()
	l.c.cfg.Log.Info("this node is no longer the coordinator")
}

func (l *leaderTerm) relistLater() {
	l.c.cfg.Loop.After(relistEvery, func() {
		if !l.over {
			l.relist()
			l.relistLater()
		}
	})
}

func (l *leaderTerm) relist() {
	for _, m := range l.watchCaches {
		m.Relist()
	}
}

// volumes returns the mirror of the volumes.
func (l *leaderTerm) volumes() *meta.WatchCache { return l.watchCaches[len(l.watchCaches)-1] }

func (l *leaderTerm) ready() bool {
	for _, m := range l.watchCaches {
		if !m.Ready() {
			return false
		}
	}
	return true
}

func (l *leaderTerm) nodeChanged(kv meta.KV) error {
	id, err := meta.ParseNodeKey(kv.Key)
	if err != nil || !kv.Exists() {
		delete(l.view.nodes, id)
		return err
	}
	n, err := meta.DecodeNode(kv)
	if err == nil {
		l.view.nodes[id] = n
	}
	return err
}

func (l *leaderTerm) liveChanged(kv meta.KV) error {
	id, err := meta.ParseNodeKey(kv.Key)
	if err == nil && kv.Exists() {
		l.view.live[id] = true
	} else {
		delete(l.view.live, id)
	}
	return err
}

func (l *leaderTerm) groupChanged(kv meta.KV) error {
	id, err := meta.ParseGroupKey(kv.Key)
	delete(l.view.remains, id)
	if err != nil || !kv.Exists() {
		delete(l.view.groups, id)
		return err
	}
	g, err := meta.DecodeGroup(kv)
	switch {
	case err == nil && g.Ended:
		delete(l.view.groups, id)
		l.view.remains[id] = slices.Concat(g.Removed, g.Replicas)
	case err == nil:
		l.view.groups[id] = g
		if len(g.Removed) > 0 {
			l.view.remains[id] = g.Removed
		}
	}
	return err
}

func (l *leaderTerm) volumeChanged(kv meta.KV) error {
	id, err := meta.ParseVolumeKey(kv.Key)
	if err != nil || !kv.Exists() {
		l.view.dropVolume(id)
		l.endDeletion(id)
		return err
	}
	v, err := meta.DecodeVolume(kv)
	if err == nil {
		l.view.putVolume(v)
		if v.State != meta.Deleting {
			l.endDeletion(id)
		}
	}
	return err
}

// schedule arranges for l.work to be called at the end of this turn of the loop.
func (l *leaderTerm) schedule() {
	if l.over || l.scheduled {
		return
	}
	l.scheduled = true
	l.c.cfg.Loop.Defer(func() {
		l.scheduled = false
		if !l.over && l.ready() {
			l.work()
		}
	})
}

// scheduleAt calls schedule when the clock reaches t. If the timer fires before the clock has reached t,
// scheduleAt sets it again, because in an idle cluster nothing else would trigger the work.
func (l *leaderTerm) scheduleAt(t clock.Instant) {
	l.c.cfg.Loop.After(t.Sub(l.c.cfg.Loop.Now()), func() {
		l.schedule()
		if !l.over && l.c.cfg.Loop.Now() < t {
			l.scheduleAt(t)
		}
	})
}

// work starts everything that can start now.
func (l *leaderTerm) work() {
	if l.arrived != nil && l.arrived() {
		l.busy, l.arrived = false, nil
	}
	settled := l.isSettled()
	complete := l.hasAllClones() && settled
	l.informed = l.informed || complete
	for _, v := range l.view.work() {
		switch {
		case v.State == meta.Deleting:
			if complete || l.deletes[v.ID] != nil || l.informed && v.Generation <= 1 { // S12
				l.delete(v, meta.Snapshot{})
			}
		case settled && !l.busy:
			l.layOut(v)
		}
	}
	l.dropSnapshots(complete)
	l.repair()
	if settled {
		if len(l.damaged) == 0 {
			l.forgetAbandoned()
			l.dismiss()
		}
		l.improve()
		l.balance()
	}
}

// isSettled reports whether the groups' leaders have had time to re-create any records of volumes and groups that
// the catalog lacks, as it may after a restore of etcd.
func (l *leaderTerm) isSettled() bool {
	restored, now := 0, l.c.cfg.Loop.Now()
	for _, m := range l.watchCaches {
		restored += m.Restored()
	}
	if l.settled == 0 || restored > l.restored {
		// The catalog may have been restored to a time before there were any groups.
		wait := restored > l.restored
		for _, g := range l.view.groups {
			wait = wait || g.Formed()
		}
		l.settled, l.restored, l.informed = now, restored, !wait
		if wait {
			l.settled = now.Add(settleTime)
			l.scheduleAt(l.settled)
		}
	}
	return now >= l.settled
}

// layOut takes the next step for a volume that lacks spans.
func (l *leaderTerm) layOut(v meta.VolumeMeta) {
	p := l.view.plan(v, l.c.cfg.MaxGroupsPerDisk)
	switch {
	case p.create != nil:
		l.createGroups(p.create)
	case p.spans != nil:
		l.appendSpans(v, p.spans)
	case p.waiting != v.Waiting:
		l.changeVolume(v.ID, func(now *meta.VolumeMeta) bool {
			changed := now.State != meta.Deleting && now.Waiting != p.waiting
			now.Waiting = p.waiting
			return changed
		})
	}
}

// step runs one blocking step of a layout change. The next step waits until the callback arrived returns true,
// which means that the mirrors show the result. This way no plan is based on the state before the step.
func (l *leaderTerm) step(what string, run func() error, arrived func() bool) {
	l.busy = true
	var err error
	l.c.cfg.Loop.Do(loop.Meta, func() { err = run() }, func() {
		switch {
		case l.over:
		case err == nil:
			l.arrived = arrived
			l.c.cfg.Loop.After(hintTimeout, func() {
				if !l.over && l.busy && !arrived() {
					l.relist() // the watch event was lost, or etcd was restored
					l.free()
				}
			})
			l.schedule()
		case !l.failed(what, err):
			// The step may have taken effect despite the error, so list the keys again before the next step.
			l.relist()
			l.c.cfg.Loop.After(retryDelay, l.free)
		}
	})
}

// free allows the next layout change.
func (l *leaderTerm) free() {
	l.busy, l.arrived = false, nil
	l.schedule()
}

// failed handles the error of a step and reports whether it ended the leadership.
func (l *leaderTerm) failed(what string, err error) bool {
	if block.KindOf(err) == block.Fenced {
		l.c.depose()
		return true
	}
	if block.KindOf(err) != block.NotFound { // a volume deleted meanwhile is not worth a warning
		l.c.cfg.Log.Warn("a step of the coordinator failed; trying again", "step", what, "err", err)
	}
	return false
}

func (l *leaderTerm) createGroups(places [][]meta.ReplicaLocation) {
	var made []meta.GroupMeta
	l.step("create groups", func() (err error) {
		made, err = meta.CreateGroups(l.ctx, l.c.cfg.Store, l.guard, places)
		return err
	}, func() bool {
		_, told := l.view.groups[made[len(made)-1].ID]
		return told
	})
}

// appendSpans gives a volume its missing spans and makes it ready, unless the volume has changed since the
// plan was made. If the spans have too many groups for one transaction, the rest follow in the next step.
func (l *leaderTerm) appendSpans(v meta.VolumeMeta, spans [][]block.GroupID) {
	had := len(v.Spans)
	var groups []block.GroupID
	for i, span := range spans {
		more := slices.Clone(groups)
		for _, g := range span {
			if !slices.Contains(more, g) {
				more = append(more, g)
			}
		}
		if len(more) > meta.MaxGivenGroups {
			spans = spans[:i]
			break
		}
		groups = more
	}
	l.changeVolume(v.ID, func(now *meta.VolumeMeta) bool {
		if now.State == meta.Deleting || len(now.Spans) != had ||
			missingSpans(*now) < len(spans) || now.Replicas != v.Replicas {
			return false
		}
		now.Spans = append(now.Spans, spans...)
		now.Layout++
		now.Waiting = ""
		if missingSpans(*now) == 0 {
			now.State = meta.Ready
		}
		return true
	}, groups...)
}

func (l *leaderTerm) changeVolume(id block.VolumeID, change func(*meta.VolumeMeta) bool, given ...block.GroupID) {
	var at meta.Revision
	l.step("lay a volume out", func() (err error) {
		_, at, err = meta.ChangeVolume(l.ctx, l.c.cfg.Store, l.guard, id, change, given...)
		return err
	}, func() bool {
		kv := l.volumes().Get(meta.VolumeKey(id))
		return !kv.Exists() || kv.Modified >= at
	})
}
