package control

import (
	"context"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
)

// placementForecast predicts where the coordinator would put new replicas, and how much each disk would
// get. A replica holds the data of all volumes in its group.
type placementForecast struct {
	*capacityView
	// bytes is the size of one replica of each group. It lacks groups none of whose nodes has answered.
	bytes map[block.GroupID]int64
	// targets are the disks that can take new replicas. zones holds the zone of each node.
	targets []placement.Disk
	zones   map[block.NodeID]string
	// coming is what each disk gets, including the rest of the copies that are under way.
	coming map[meta.ReplicaLocation]int64
}

// forecast asks the nodes for the sizes of the groups.
func (s *Server) forecast(ctx context.Context, r *capacityView) *placementForecast {
	var ids []block.NodeID
	for _, n := range r.nodes {
		if n.Answered {
			ids = append(ids, block.NodeID(n.Id))
		}
	}
	fills := map[block.NodeID]placement.Fill{}
	for try := 0; try < settleTries && len(ids) > 0; try++ {
		var again []block.NodeID
		for i, a := range queryAll(ctx, s, ids, s.catalog.client.NodeFill) {
			if a.err == nil {
				fills[ids[i]] = a.said
			} else {
				again = append(again, ids[i])
			}
		}
		ids = again
	}
	return newForecast(r, fills)
}

func newForecast(r *capacityView, fills map[block.NodeID]placement.Fill) *placementForecast {
	f := &placementForecast{capacityView: r, bytes: map[block.GroupID]int64{}, zones: map[block.NodeID]string{},
		coming: map[meta.ReplicaLocation]int64{}}
	held := map[block.DiskID]int{}
	for _, g := range r.groups {
		for _, m := range g.Replicas {
			held[m.Disk]++
			if fill, answered := fills[m.Node]; answered && !m.Joining && !m.Dead() {
				f.bytes[g.ID] = max(f.bytes[g.ID], fill.Groups[g.ID])
			}
		}
		for _, m := range g.Replicas {
			if !m.Joining || m.GivenUp {
				continue
			}
			has := fills[m.Node].Groups[g.ID]
			for _, c := range r.copies[uint32(m.Node)] {
				if c.Group == g.ID && c.Replica == m.Replica {
					has = c.Bytes
				}
			}
			f.coming[meta.ReplicaLocation{Node: m.Node, Disk: m.Disk}] += max(0, f.bytes[g.ID]-has)
		}
	}
	for _, n := range r.nodes {
		f.zones[block.NodeID(n.Id)] = n.Zone
		for _, d := range n.Disks {
			if id, err := block.ParseUUID(d.Id); err == nil && n.Alive && !d.Failed && !d.Draining {
				f.targets = append(f.targets, placement.Disk{Node: block.NodeID(n.Id), Zone: n.Zone, Disk: id,
					CapacityBytes: d.CapacityBytes, Replicas: held[id], FreeSpace: 1})
			}
		}
	}
	return f
}

// add puts n more replicas of a group on the disks, and returns their places. ok is false if there are too few
// nodes. If roomy is set, disks that have room for the replica are preferred. The coordinator does not look for
// room, so that is the best case.
func (f *placementForecast) add(g meta.GroupMeta, n int, roomy bool) (at []meta.ReplicaLocation, ok bool) {
	var others []placement.Disk
	for _, m := range g.Replicas {
		if !m.Dead() && !m.GivenUp {
			others = append(others, placement.Disk{Node: m.Node, Zone: f.zones[m.Node], Disk: m.Disk})
		}
	}
	full := func(t placement.Disk) bool {
		d := f.disk(t.Node, t.Disk)
		return roomy && d != nil &&
			f.coming[meta.ReplicaLocation{Node: t.Node, Disk: t.Disk}]+f.bytes[g.ID] > freeUpTo(d, api.KeepPercent)
	}
	for range n {
		d, ok := placement.PlaceReplica(slices.DeleteFunc(slices.Clone(f.targets), full), others)
		if !ok {
			if d, ok = placement.PlaceReplica(f.targets, others); !ok {
				return at, false
			}
		}
		f.targets[slices.Index(f.targets, d)].Replicas++
		place := meta.ReplicaLocation{Node: d.Node, Disk: d.Disk}
		f.coming[place] += f.bytes[g.ID]
		others, at = append(others, d), append(at, place)
	}
	return at, true
}

// overfills describes one of these disks that would be filled beyond a watermark, or returns "".
func (f *placementForecast) overfills(at []meta.ReplicaLocation, percent int64) string {
	need := map[meta.ReplicaLocation]int64{}
	for _, place := range at {
		need[place] = f.coming[place]
	}
	return f.lacks(need, percent)
}

// planned returns how many replicas a group will have once its present order is carried out.
func planned(g meta.GroupMeta) int {
	if g.Growing() && !slices.ContainsFunc(g.Replicas, func(m meta.ReplicaMeta) bool { return m.GivenUp }) {
		return len(g.Replicas)
	}
	return g.Members()
}

// afterMove returns a group without the replica that is moving away. Replicas are added only after that move, so
// its node can take one again.
func afterMove(g meta.GroupMeta) meta.GroupMeta {
	if slices.ContainsFunc(g.Replicas, func(m meta.ReplicaMeta) bool { return m.Joining && !m.GivenUp && !m.Dead() }) {
		g.Replicas = slices.DeleteFunc(slices.Clone(g.Replicas), func(m meta.ReplicaMeta) bool { return m.Leaving })
	}
	return g
}

// drain returns how much data a drain of a node or disk moves. The error has kind NoSpace if the disks that may
// take it lack the room. Those of nodes that have a replica of the same group may not, and other drains come first.
func (f *placementForecast) drain(at ...meta.Storage) (bytes int64, err error) {
	drained := meta.Storages(at).Has
	var draining []string
	for _, n := range f.nodes {
		for _, d := range n.Disks {
			if d.Draining {
				draining = append(draining, d.Id)
			}
		}
	}
	f.targets = slices.DeleteFunc(f.targets, func(d placement.Disk) bool { return drained(d.Node, d.Disk) })
	var places []meta.ReplicaLocation
	for _, g := range f.groups {
		moves, own := 0, false
		for _, m := range g.Replicas {
			is := drained(m.Node, m.Disk)
			if is {
				bytes += f.bytes[g.ID]
			}
			if !m.Joining && !m.Leaving && (is || slices.Contains(draining, m.Disk.String())) {
				moves, own = moves+1, own || is
			}
		}
		// A replica without a place waits for a node that is down: meta.PlanDrain has counted the nodes.
		if to, _ := f.add(g, moves, true); own && f.bytes[g.ID] > 0 {
			places = append(places, to...)
		}
	}
	if lack := f.overfills(places, api.KeepPercent); lack != "" {
		return bytes, block.Errorf(block.NoSpace, "the replicas that would have to move need %s: add a node first",
			lack)
	}
	return bytes, nil
}
