package coordinator

import (
	"context"
	"maps"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/feature"
)

// Gauge asks nodes how full they are.
type Gauge interface {
	// NodeFill asks a node. It is called on the coordinator's loop, and calls done there once.
	NodeFill(ctx context.Context, id block.NodeID, done func(placement.Fill, error))
}

// usageSurvey holds the nodes' reports of their disk usage.
type usageSurvey struct {
	began       clock.Instant // when the nodes were last asked; 0: never
	outstanding int           // nodes that have not answered yet
	// fill is nil until all nodes have answered. It becomes nil again once no further move would help.
	fill *placement.Fill
}

// balance moves one replica out of a zone that has too many of its group, or else from a full disk to an emptier
// one. It has the lowest priority of all work.
func (l *leaderTerm) balance() {
	m, now := &l.measure, l.c.cfg.Loop.Now()
	due := m.outstanding == 0 && (m.began == 0 || now.Sub(m.began) >= l.c.cfg.MeasureEvery)
	if l.busy || l.c.cfg.Gauge == nil || !due && m.fill == nil || !l.quietEnough() {
		return
	}
	if due {
		m.began, m.fill = now, nil
		l.queryUsage()
		l.c.cfg.Loop.After(l.c.cfg.MeasureEvery, l.schedule)
		return
	}
	if l.spread(*m.fill) {
		return
	}
	g, r, at, ok := l.view.chooseMove(*m.fill, l.sound(), placement.Even)
	if !ok {
		m.fill = nil
		return
	}
	l.c.cfg.Log.Info("moving a replica to an emptier disk",
		"group", g.ID, "replica", r.Replica, "from", r.Node, "to", at.Node)
	l.replace(g, r, at, meta.BalanceReplica)
}

// spread moves one replica to another zone. It also returns true if such a move waits for another to end.
func (l *leaderTerm) spread(f placement.Fill) (needed bool) {
	g, r, at, ok := l.view.chooseMove(f, l.sound(),
		func(disks []placement.Holder, groups []placement.Held) (m placement.Move, now bool) {
			m, needed, now = placement.Spread(disks, groups)
			return m, now
		})
	if ok {
		l.c.cfg.Log.Info("moving a replica to another zone",
			"group", g.ID, "replica", r.Replica, "from", r.Node, "to", at.Node)
		l.replace(g, r, at, meta.BalanceReplica)
	}
	return needed
}

// quietEnough reports whether the cluster is quiet enough for balancing: every group has all its
// replicas, and no node is down. A node that has been down for AbsentAfter is ignored unless it still
// holds replicas.
func (l *leaderTerm) quietEnough() bool {
	if !l.view.knows(feature.Balance, true) {
		return false
	}
	for id := range l.view.live {
		if _, known := l.view.nodes[id]; !known {
			return false // the node's record, with its level, has not arrived yet
		}
		if l.view.badLinks[id] {
			return false
		}
	}
	for id := range l.view.nodes {
		if !l.view.live[id] && !l.awayFor(id, l.c.cfg.AbsentAfter) {
			return false
		}
	}
	for id, g := range l.view.groups {
		if membersOf(g) < l.view.wanted(id) || !g.Created() || g.Joining() && !moving(g) || len(g.Surplus) > 0 {
			return false
		}
		for _, r := range g.Replicas {
			if !l.back(r) || !r.Leaving && l.view.drains.Has(r.Node, r.Disk) {
				return false
			}
		}
	}
	return true
}

// moving reports whether a replica of the group is being moved only to even out the disks or the zones.
func moving(g meta.GroupMeta) bool {
	return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Leaving && r.Balance })
}

// queryUsage asks all nodes that are alive how full they are.
func (l *leaderTerm) queryUsage() {
	all, failed := placement.NewFill(), false
	for _, id := range slices.Sorted(maps.Keys(l.view.live)) {
		l.measure.outstanding++
		l.c.cfg.Gauge.NodeFill(l.ctx, id, func(f placement.Fill, err error) {
			failed = failed || err != nil
			maps.Copy(all.Disks, f.Disks)
			for g, bytes := range f.Groups {
				all.Groups[g] = max(all.Groups[g], bytes)
			}
			if l.measure.outstanding--; l.measure.outstanding > 0 || l.over {
				return
			}
			if l.measure.fill = &all; failed {
				l.measure.fill = nil
			}
			l.schedule()
		})
	}
}

// moveFunc is a policy for moves, such as placement.Even.
type moveFunc func([]placement.Holder, []placement.Held) (placement.Move, bool)

// chooseMove returns the replica that a policy wants to move, and its destination.
func (w *catalogView) chooseMove(f placement.Fill, disks []placement.Disk, choose moveFunc) (g meta.GroupMeta,
	r meta.ReplicaMeta, at meta.ReplicaLocation, ok bool) {
	holders, index := make([]placement.Holder, len(disks)), map[block.DiskID]int{}
	for i, d := range disks {
		holders[i] = placement.Holder{Disk: d, Space: f.Disks[d.Disk]}
		index[d.Disk] = i
	}
	var ids []block.GroupID
	var groups []placement.Held
	for _, id := range slices.Sorted(maps.Keys(w.groups)) {
		g, held := w.groups[id], placement.Held{Bytes: f.Groups[id]}
		if _, known := f.Groups[id]; !known && w.load[id] > 0 {
			return g, r, at, false // the group's size is unknown until the next report
		}
		for _, r := range g.Replicas {
			if i, ok := index[r.Disk]; ok {
				held.On = append(held.On, i)
				holders[i].Moving = holders[i].Moving || r.Joining || r.Leaving
				if !r.Leaving {
					holders[i].HeldBytes += held.Bytes
				}
			}
		}
		if !g.Joining() && len(held.On) == len(g.Replicas) && w.load[id] > 0 {
			ids, groups = append(ids, id), append(groups, held)
		}
	}
	m, ok := choose(holders, groups)
	if !ok {
		return g, r, at, false
	}
	g, at = w.groups[ids[m.Group]], meta.ReplicaLocation{Node: holders[m.To].Node, Disk: holders[m.To].Disk.Disk}
	i := slices.IndexFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Disk == holders[m.From].Disk.Disk })
	return g, g.Replicas[i], at, true
}
