package coordinator

import (
	"fmt"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/placement"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// groupFraction limits a group to 1/20 (5 %) of its smallest disk, so that moving one group changes a disk's
// usage only a little.
const groupFraction = 20

// kinds is the number of different group sizes: 1, 3 and 5 members. The limit on groups per disk is divided equally
// among these sizes, so that volumes with one replica, however large, leave room for volumes with three. One size could
// otherwise use up the limit, because a large volume takes many groups even if it holds little data.
const kinds = 3

// layoutStep is the next step for a volume that lacks spans. Exactly one field is set.
type layoutStep struct {
	create  [][]meta.ReplicaLocation
	spans   [][]block.GroupID
	waiting string
}

// plan chooses the next step for a volume that lacks spans: create new groups if there are too few, or assign
// the spans if all their groups are ready.
func (w *catalogView) plan(v meta.VolumeMeta, maxGroupsPerDisk int) layoutStep {
	most := max(maxGroupsPerDisk/kinds, 1)
	registered := w.disks(v.Replicas, most, false)
	live := w.disks(v.Replicas, most, true)
	short := nodesOf(live) < v.Replicas
	degraded := short && w.knows(feature.DegradedGroups, true)
	groups, ready := w.candidates(v.Replicas, degraded)
	if n, up := nodesOf(registered), nodesOf(live); n < v.Replicas && len(groups) == 0 {
		return layoutStep{waiting: meta.TooFewNodes(v.Replicas, up, n-up)}
	}
	width := placement.Width(registered, v.Replicas)
	var shares []int64
	for s := len(v.Spans); s < meta.SpansFor(targetBytes(v)); s++ {
		shares = append(shares, spanBytes(v, s)/int64(width))
	}

	newLimit := int64(1 << 62)
	for _, d := range live {
		newLimit = min(newLimit, limitOf(d.CapacityBytes))
	}
	budget := width * len(shares)
	p := placement.PlanSpans(groups[:ready], width, shares, newLimit, budget)
	if p.New > 0 { // include groups that are still being created
		p = placement.PlanSpans(groups, width, shares, newLimit, budget)
	}
	places := placement.PlaceGroups(live, v.Replicas, min(p.New, meta.MaxNewGroups))
	if degraded && 2*nodesOf(live) > v.Replicas && len(groups) < width { // C7
		places = placement.PlaceGroups(withAbsent(live, registered, v.Replicas), v.Replicas, width-len(groups))
	}
	if len(places) > 0 {
		return layoutStep{create: toLocations(places)}
	}
	if p.New > 0 { // no room for new groups, so put more load on the existing ones
		if len(groups) == 0 && short {
			need := v.Replicas
			if degraded && 2*nodesOf(live) <= v.Replicas {
				need = v.Replicas/2 + 1
			}
			return layoutStep{waiting: fmt.Sprintf("%d replicas need %d nodes that are up, %d are",
				v.Replicas, need, nodesOf(live))}
		}
		p = placement.PlanSpans(groups, width, shares, newLimit, 0)
	}
	var spans [][]block.GroupID
	for _, span := range p.Spans {
		if len(span) == 0 {
			return layoutStep{waiting: "no disk may take another group: add a disk or a node"}
		}
		var ids []block.GroupID
		for _, i := range span {
			if i >= ready {
				return layoutStep{waiting: meta.WaitsForGroups}
			}
			ids = append(ids, groups[i].ID)
		}
		spans = append(spans, ids)
	}
	return layoutStep{spans: spans}
}

// withAbsent returns the live disks, and those of just enough other registered nodes for a group of that size.
func withAbsent(live, registered []placement.Disk, replicas int) []placement.Disk {
	out := slices.Clone(live)
	for _, d := range registered {
		if more := append(out, d); !slices.Contains(live, d) && nodesOf(more) <= replicas {
			out = more
		}
	}
	return out
}

func toLocations(groups [][]placement.Disk) [][]meta.ReplicaLocation {
	out := make([][]meta.ReplicaLocation, len(groups))
	for i, g := range groups {
		for _, d := range g {
			out[i] = append(out[i], meta.ReplicaLocation{Node: d.Node, Disk: d.Disk})
		}
	}
	return out
}
