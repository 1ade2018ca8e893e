package control

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

// maxProbedGroups bounds the groups whose replicas are asked for their progress at once.
const maxProbedGroups = 64

// CanStop returns nil if all volumes keep working when these nodes stop now. Otherwise the error has kind Busy, and
// names the volumes. Any other kind means that the answer is unknown. It reserves nothing, so two callers may get
// nil for nodes that must not both stop.
func (s *Server) CanStop(ctx context.Context, nodes []block.NodeID) error {
	view, err := s.capacity(ctx)
	if err != nil {
		return err
	}
	for _, id := range nodes {
		if view.served.Nodes[id] == nil {
			return block.Errorf(block.NotFound, "there is no node %d; `firn node ls` lists them", id)
		}
	}
	return s.checkStop(ctx, view, nodes)
}

// CanRestart is CanStop for a caller that waits. It overlooks volumes with one replica, which no waiting helps.
func (s *Server) CanRestart(ctx context.Context, nodes []block.NodeID) error {
	view, err := s.capacity(ctx)
	if err != nil {
		return err
	}
	view.groups = slices.DeleteFunc(slices.Clone(view.groups),
		func(g meta.GroupMeta) bool { return len(g.Replicas) == 1 })
	return s.checkStop(ctx, view, nodes)
}

func (s *Server) checkStop(ctx context.Context, view capacityView, nodes []block.NodeID) error {
	check := stopCheck{capacityView: &view, stopping: nodes, caughtUp: map[block.GroupID][]block.NodeID{}}
	check.badLinks = s.badLinks(ctx, view)
	for some := range slices.Chunk(check.affected(), maxProbedGroups) {
		answers := together(some, func(g meta.GroupMeta) []block.NodeID { return s.caughtUp(ctx, g, view.served) })
		for i, g := range some {
			check.caughtUp[g.ID] = answers[i]
		}
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	if err != nil {
		return err
	}
	return check.verdict(volumes)
}

// badLinks returns the nodes whose links health warns of.
func (s *Server) badLinks(ctx context.Context, view capacityView) (out []block.NodeID) {
	var ids []block.NodeID
	for id, n := range view.served.Nodes {
		if n.GetAnswered() {
			ids = append(ids, id)
		}
	}
	for i, a := range queryAll(ctx, s, ids, s.catalog.client.NodeStanding) {
		if slices.ContainsFunc(a.said.Slow, func(v leaders.Verdict) bool { return v.Symptom == leaders.Link && v.Confirmed }) {
			out = append(out, ids[i])
		}
	}
	return out
}

// caughtUp returns the nodes whose replicas follow the group's leader, and within a moment apply all that any of
// them had applied before. Under load, replicas are never at the same index at the same time.
func (s *Server) caughtUp(ctx context.Context, g meta.GroupMeta, seen health.Replicas) (out []block.NodeID) {
	var ids []block.NodeID
	for _, r := range g.Replicas {
		if _, follows := seen.Count(g.ID, r); follows && seen.Nodes[r.Node].Answered {
			ids = append(ids, r.Node)
		}
	}
	ask := func(least block.Version) []nodeResponse[block.Version] {
		return queryAll(ctx, s, ids, func(ctx context.Context, id block.NodeID, done func(block.Version, error)) {
			s.catalog.client.ReplicaApplied(ctx, id, g.ID, least, done)
		})
	}
	var newest block.Version
	for _, a := range ask(0) {
		newest = max(newest, a.said)
	}
	for i, a := range ask(newest) {
		if a.err == nil {
			out = append(out, ids[i])
		}
	}
	return out
}

// stopCheck decides whether nodes may stop.
type stopCheck struct {
	*capacityView
	stopping []block.NodeID
	// caughtUp holds the result of Server.caughtUp for the affected groups.
	caughtUp map[block.GroupID][]block.NodeID
	badLinks []block.NodeID
}

// affected returns the groups that lose a replica by the stop. Stopping a node that is down takes none.
func (c *stopCheck) affected() []meta.GroupMeta {
	stops := func(r meta.ReplicaMeta) bool {
		return !r.Dead() && slices.Contains(c.stopping, r.Node) && c.served.Nodes[r.Node].GetAlive()
	}
	return slices.DeleteFunc(slices.Clone(c.groups),
		func(g meta.GroupMeta) bool { return !slices.ContainsFunc(g.Replicas, stops) })
}

// survives reports whether a group keeps a majority. The catalog learns late of a change of members, so the future
// ones need a majority too, unless they are known not to vote yet.
func (c *stopCheck) survives(g meta.GroupMeta) bool {
	majorityWithout := func(out func(meta.ReplicaMeta) bool) bool {
		members := slices.DeleteFunc(slices.Clone(g.Replicas), out)
		left := 0
		for _, r := range members {
			if c.works(g.ID, r) && !slices.Contains(c.stopping, r.Node) {
				left++
			}
		}
		return 2*left > len(members)
	}
	unfilled := func(r meta.ReplicaMeta) bool { return r.Joining && (!r.Created || c.copying(g.ID, r)) }
	joining := func(r meta.ReplicaMeta) bool { return r.Joining }
	leaving := func(r meta.ReplicaMeta) bool { return r.Leaving || slices.Contains(g.Surplus, r.Replica) }
	return majorityWithout(joining) && (slices.ContainsFunc(g.Replicas, unfilled) || majorityWithout(leaving))
}

func (c *stopCheck) works(g block.GroupID, r meta.ReplicaMeta) bool {
	_, follows := c.served.Count(g, r)
	return follows && slices.Contains(c.caughtUp[g], r.Node) && !c.copying(g, r) && !slices.Contains(c.badLinks, r.Node)
}

func (c *stopCheck) copying(g block.GroupID, r meta.ReplicaMeta) bool {
	return slices.ContainsFunc(c.copies[uint32(r.Node)],
		func(h wire.CopyHealth) bool { return h.Group == g && h.Replica == r.Replica })
}

// verdict returns the result of CanStop. Volumes in the trash count only through their clones.
func (c *stopCheck) verdict(volumes []meta.VolumeMeta) error {
	single, crowded, weak := map[block.GroupID]bool{}, map[block.GroupID]bool{}, map[block.GroupID]bool{}
	var missing []string
	for _, g := range slices.DeleteFunc(c.affected(), c.survives) {
		single[g.ID] = g.Members() == 1
		for _, r := range g.Replicas {
			if !single[g.ID] && !c.works(g.ID, r) && !slices.Contains(c.stopping, r.Node) {
				weak[g.ID], missing = true, append(missing, fmt.Sprintf("node %d", r.Node))
			}
		}
		crowded[g.ID] = !single[g.ID] && !weak[g.ID]
	}
	slices.Sort(missing)
	var reasons []string
	explain := func(groups map[block.GroupID]bool, why, next string) {
		var names []string
		for _, v := range meta.VolumesIn(volumes, groups) {
			if v.Trash == nil {
				names = append(names, v.Name)
			}
		}
		if slices.Sort(names); len(names) > 0 {
			reasons = append(reasons, fmt.Sprintf("I/O to %s would wait, since %s: %s", fewOf(names), why, next))
		}
	}
	explain(single, "the only replica would stop", "with three nodes, "+health.ReplicateAll+" adds two")
	explain(crowded, "most replicas would stop at once", "stop fewer nodes, or drain them first")
	explain(weak, "replicas on "+fewOf(slices.Compact(missing))+" are down or not caught up, or have a bad link",
		"try again when `firn health` passes")
	if len(reasons) == 0 {
		return nil
	}
	return block.Errorf(block.Busy, "%s", strings.Join(reasons, ". "))
}
