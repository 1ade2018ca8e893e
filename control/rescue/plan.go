package rescue

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// fate is what the survivors have of a group.
type fate int

const (
	nothing  fate = iota
	minority      // the group can only go on by force
	majority
)

// group is the catalog's record of a group, if it has one, and its surviving replicas.
type group struct {
	meta.GroupMeta
	open []replica // after judge, the most advanced one comes first
	fate fate
	// behind means that this rescue forces the group, or has done so. Only then is volumes filled, from open[0].
	behind  bool
	volumes map[block.VolumeID]wire.SurveyVolume
}

type replica struct {
	wire.SurveyReplica
	node block.NodeID
}

func (r replica) is(m wire.SurveyMember) bool { return m.Replica == r.Replica && m.Node == r.node }

func (g *group) isOpen(m wire.SurveyMember) bool {
	return slices.ContainsFunc(g.open, func(r replica) bool { return r.is(m) })
}

// judge decides a group's fate. It goes by the members that the replicas know, since the catalog may be old.
func (s *survey) judge(g *group) {
	g.open = slices.DeleteFunc(g.open, func(r replica) bool {
		removed := func(m meta.ReplicaMeta) bool { return m.Replica == r.Replica && m.Node == r.node }
		return !slices.ContainsFunc(r.Members, r.is) || slices.ContainsFunc(g.Removed, removed)
	})
	if len(g.open) == 0 {
		return
	}
	slices.SortFunc(g.open, func(a, b replica) int {
		return cmp.Or(cmp.Compare(b.Term, a.Term), cmp.Compare(b.Index, a.Index), cmp.Compare(a.Replica, b.Replica))
	})
	// Each margin is the number of voters that survive, less those that do not.
	oldMargin, newMargin := 0, 0
	for _, m := range slices.MaxFunc(g.open, func(a, b replica) int { return cmp.Compare(a.Conf, b.Conf) }).Members {
		vote := -1
		if g.isOpen(m) || s.mayOpen(g, m) {
			vote = 1
		}
		if m.Old {
			oldMargin += vote
		}
		if m.New {
			newMargin += vote
		}
		if _, known := s.nodes[m.Node]; !known && !s.record.GaveUp(m.Node) {
			s.nodes[m.Node] = meta.NodeMeta{ID: m.Node}
		}
	}
	if g.fate = minority; oldMargin > 0 && newMargin > 0 {
		g.fate = majority
	}
	g.behind = g.fate == minority || slices.Contains(s.progress.Forced, g.ID) ||
		g.open[0].Conf > g.ConfVersion+forcedJump // by a rescue whose etcd was lost, too
}

// forcedJump is less than the indexes that a forced change of members skips, and more than a catalog can lag.
const forcedJump = 1 << 39

// mayOpen reports whether a closed member is on a surviving node and not known to be dead. It may be catching up,
// or on a disk that is not mounted.
func (s *survey) mayOpen(g *group, m wire.SurveyMember) bool {
	i := slices.IndexFunc(g.Replicas,
		func(r meta.ReplicaMeta) bool { return r.Replica == m.Replica && r.Node == m.Node })
	if i < 0 {
		return s.answers(m.Node) && g.ConfVersion <= g.open[0].Conf // unless the catalog knows that it has left
	}
	failed := func(d meta.DiskMeta) bool { return d.ID == g.Replicas[i].Disk && d.Failed }
	return s.answers(m.Node) && !g.Replicas[i].Dead() && !slices.ContainsFunc(s.nodes[m.Node].Disks, failed)
}

// minorities returns the groups that have yet to be forced.
func (s *survey) minorities() []*group {
	return slices.DeleteFunc(s.sortedGroups(), func(g *group) bool { return g.fate != minority })
}

func (s *survey) unfinished() bool { return s.progress.V != 0 }

// lineage returns v, followed by the volumes that it is a clone of.
func (s *survey) lineage(v *meta.VolumeMeta) []*meta.VolumeMeta {
	all := []*meta.VolumeMeta{v}
	for len(all) <= meta.MaxAncestors && v.Parent != nil && s.byID[v.Parent.Volume] != nil {
		v = s.byID[v.Parent.Volume]
		all = append(all, v)
	}
	return all
}

// state says what becomes of a volume, and why. A clone is no better off than its ancestors.
func (s *survey) state(v *meta.VolumeMeta) (state, reason string) {
	state, reason = s.ownState(v)
	for _, p := range s.lineage(v)[1:] {
		if of, _ := s.ownState(p); of != state && (of == api.RescueLost || state == api.RescueWhole) {
			state, reason = of, fmt.Sprintf("it is a clone of %s, which is %s", p.Name, of)
		}
	}
	return state, reason
}

func (s *survey) ownState(v *meta.VolumeMeta) (state, reason string) {
	groups, lost, behind, missed := v.Groups(), 0, 0, ""
	for _, id := range groups {
		switch g := s.groups[id]; {
		case g == nil || g.fate == nothing:
			lost++
		case g.behind:
			behind++
			if has, known := g.volumes[v.ID]; known && has.Settings < v.Settings {
				missed = ", and may have missed a resize, revert or flatten"
			} else if !known && v.Epoch != v.Epoch.Era().FirstEpoch() {
				missed = ", and may have none of its data"
			}
		}
	}
	switch {
	case lost > 0:
		return api.RescueLost, fmt.Sprintf("%d of its %d groups have no usable replica left", lost, len(groups))
	case behind > 0:
		return api.RescueBehind,
			fmt.Sprintf("%d of its %d groups have lost their majority%s", behind, len(groups), missed)
	}
	return api.RescueWhole, ""
}

// incomplete returns the snapshots of v that may lack writes, of their own or of an ancestor.
func (s *survey) incomplete(v *meta.VolumeMeta) (out []meta.Snapshot) {
	line, inherited := s.lineage(v), false
	for i, p := range line[1:] {
		inherited = inherited || s.missed(p, line[i].Parent.View())
	}
	for _, one := range s.snapshots[v.ID] {
		if !one.Removed() && (inherited || one.Name == one.IncompleteName() || s.missed(v, one)) {
			out = append(out, one)
		}
	}
	return out
}

// missed reports whether some forced group has not ended the generation of a snapshot of v (S11).
func (s *survey) missed(v *meta.VolumeMeta, one meta.Snapshot) bool {
	groups := slices.Concat(v.Spans[:min(len(v.Spans), meta.SpansFor(one.SizeBytes))]...)
	return slices.ContainsFunc(groups, func(id block.GroupID) bool {
		g := s.groups[id]
		if g == nil || !g.behind {
			return false
		}
		has := g.volumes[v.ID]
		attachedSince := g.fate == majority && has.Epoch > s.record.Era.FirstEpoch()
		return has.Generation <= one.Generation && !attachedSince
	})
}

func (s *survey) plan() *api.RescuePlan {
	p := &api.RescuePlan{Era: uint32(s.record.Era), Needed: s.unfinished() || len(s.minorities()) > 0}
	for _, id := range slices.Sorted(maps.Keys(s.nodes)) {
		n := &api.RescueNode{Id: uint32(id), Addr: s.nodes[id].Addr, Zone: s.nodes[id].Zone}
		if s.answers(id) {
			p.Survivors = append(p.Survivors, n)
		} else {
			p.Gone = append(p.Gone, n)
		}
	}
	volumes := map[block.VolumeID]*api.RescueVolume{}
	for _, g := range s.sortedGroups() {
		for id, v := range g.volumes {
			volumes[id] = &api.RescueVolume{Id: id.String(), Name: cmp.Or(v.Name, id.String()), State: api.RescueBehind,
				Reason: "the catalog lacks it, and gets it back from the survivors"}
		}
	}
	for _, v := range s.volumes {
		one := &api.RescueVolume{Id: v.ID.String(), Name: v.Name}
		one.State, one.Reason = s.state(&v)
		for _, snapshot := range s.incomplete(&v) {
			one.IncompleteSnapshots = append(one.IncompleteSnapshots, snapshot.Name)
		}
		if volumes[v.ID] = one; v.State == meta.Deleting {
			delete(volumes, v.ID)
		}
	}
	p.Volumes = slices.SortedFunc(maps.Values(volumes),
		func(a, b *api.RescueVolume) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Id, b.Id)) })
	return p
}
