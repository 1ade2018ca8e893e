// Package placement decides where replicas and spans go. It is pure: the same input gives the same
// choice, and nothing is changed. The coordinator provides the facts and stores the choices.
package placement

import (
	"cmp"
	"slices"

	"firn.io/firn/internal/block"
)

// Limits of a span's width.
const (
	MinWidth = 4
	MaxWidth = 32
)

// Width returns how many groups, of that many replicas, a new span is spread over: two for each node, or as many
// as it takes to reach all disks. A group reaches only one disk of a node.
func Width(disks []Disk, replicas int) int {
	width := (len(disks) + replicas - 1) / replicas
	ofNode := map[block.NodeID]int{}
	for _, d := range disks {
		ofNode[d.Node]++
		width = max(width, ofNode[d.Node])
	}
	return min(max(width, 2*len(ofNode), MinWidth), MaxWidth)
}

// Disk is a disk that can hold replicas.
type Disk struct {
	Node          block.NodeID
	Zone          string // nodes without a zone share the zone ""
	Disk          block.DiskID
	CapacityBytes int64
	// Replicas is the number of replicas on the disk.
	Replicas int
	// FreeSpace is how many more replicas the disk may take.
	FreeSpace int
}

// load returns how many replicas per byte of capacity the disk would have if it got one more.
func (d *Disk) load() float64 { return float64(d.Replicas+1) / float64(max(d.CapacityBytes, 1)) }

// PlaceGroups chooses disks for the replicas of up to n new groups. A group's replicas are on
// distinct nodes and in as many zones as possible, and each goes to the disk with the fewest
// replicas for its capacity. It returns fewer groups when room runs out, and none when fewer nodes
// have room than a group has replicas.
func PlaceGroups(disks []Disk, replicas, n int) [][]Disk {
	disks = slices.Clone(disks)
	var out [][]Disk
	for range n {
		chosen := placeOne(disks, replicas)
		if chosen == nil {
			return out
		}
		group := make([]Disk, replicas)
		for i, at := range chosen {
			group[i] = disks[at]
			disks[at].Replicas++
			disks[at].FreeSpace--
		}
		out = append(out, group)
	}
	return out
}

// placeOne returns the indexes of the disks for one group's replicas, or nil.
func placeOne(disks []Disk, replicas int) []int {
	return placeReplicas(disks, nil, replicas)
}

// PlaceReplica chooses one of disks for one more replica of a group. others are the disks that hold
// the group's other replicas. The rules are those of PlaceGroups. It returns false if no disk has
// room.
func PlaceReplica(disks, others []Disk) (Disk, bool) {
	chosen := placeReplicas(disks, others, 1)
	if chosen == nil {
		return Disk{}, false
	}
	return disks[chosen[0]], true
}

// InBestZones returns those of the idle disks whose zone is as good for one more replica as that of any of all
// disks. Waiting for a busy disk is cheaper than a copy into the wrong zone, which would have to move again.
func InBestZones(all, idle, others []Disk) []Disk {
	inZone := map[string]int{}
	for _, d := range others {
		inZone[d.Zone]++
	}
	best, _ := PlaceReplica(all, others)
	return slices.DeleteFunc(slices.Clone(idle), func(d Disk) bool { return inZone[d.Zone] > inZone[best.Zone] })
}

func placeReplicas(disks, others []Disk, replicas int) []int {
	var chosen []int
	inZone := map[string]int{}
	onNode := map[block.NodeID]bool{}
	empty := map[block.NodeID]int{}
	for _, d := range disks {
		if d.Replicas == 0 && d.FreeSpace > 0 {
			empty[d.Node]++
		}
	}
	for _, d := range others {
		inZone[d.Zone]++
		onNode[d.Node] = true
	}
	for len(chosen) < replicas {
		best := -1
		for i := range disks {
			d := &disks[i]
			if d.FreeSpace <= 0 || onNode[d.Node] {
				continue
			}
			if best < 0 || preferred(d, &disks[best], inZone, empty) {
				best = i
			}
		}
		if best < 0 {
			return nil
		}
		chosen = append(chosen, best)
		inZone[disks[best].Zone]++
		onNode[disks[best].Node] = true
	}
	return chosen
}

// preferred reports whether a is a better choice than b: first the zone with fewer replicas of this
// group, then the emptier disk, then the node with more empty disks, then the lower ids.
func preferred(a, b *Disk, inZone map[string]int, empty map[block.NodeID]int) bool {
	return cmp.Or(
		cmp.Compare(inZone[a.Zone], inZone[b.Zone]),
		cmp.Compare(a.load(), b.load()),
		cmp.Compare(empty[b.Node], empty[a.Node]),
		cmp.Compare(a.Node, b.Node),
		slices.Compare(a.Disk[:], b.Disk[:]),
	) < 0
}

// Group is a group that can take spans.
type Group struct {
	ID block.GroupID
	// LoadBytes is the volume capacity assigned to the group: each span that uses the group adds its share.
	// LimitBytes is a soft limit on LoadBytes (5 % of the group's smallest disk).
	LoadBytes, LimitBytes int64
}

// hasFreeSpace reports whether the group should take another share. An empty group always should: if a
// single share exceeds the limit, creating more groups would not help.
func (g *Group) hasFreeSpace(share int64) bool {
	return g.LoadBytes == 0 || g.LoadBytes+share <= g.LimitBytes
}

// Plan is the result of PlanSpans. Spans holds indexes into the given groups. Indexes past the end of
// that slice stand for groups that must still be created, and New is the number of those groups.
type Plan struct {
	Spans [][]int
	New   int
}

// PlanSpans chooses width groups for each span, the least loaded first. shares[i] is the load, in bytes, that
// span i adds to each of its groups. If too few groups have room, PlanSpans plans new ones, each with
// LimitBytes set to newLimit. The argument budget is the maximum number of new groups. Once that is reached,
// groups are loaded past their limits. A span is narrower than width only if there are too few groups in
// total.
func PlanSpans(groups []Group, width int, shares []int64, newLimit int64, budget int) Plan {
	all := slices.Clone(groups)
	var p Plan
	for _, share := range shares {
		roomy := 0
		for i := range all {
			if all[i].hasFreeSpace(share) {
				roomy++
			}
		}
		for ; roomy < width && p.New < budget; roomy++ {
			all = append(all, Group{LimitBytes: newLimit})
			p.New++
		}
		span := leastLoaded(all, width, share)
		for _, i := range span {
			all[i].LoadBytes += share
		}
		p.Spans = append(p.Spans, span)
	}
	return p
}

// leastLoaded returns the indexes of up to width groups: those with room first, then by load, then
// in the given order.
func leastLoaded(all []Group, width int, share int64) []int {
	order := make([]int, len(all))
	for i := range order {
		order[i] = i
	}
	full := func(i int) int {
		if all[i].hasFreeSpace(share) {
			return 0
		}
		return 1
	}
	slices.SortStableFunc(order, func(a, b int) int {
		return cmp.Or(cmp.Compare(full(a), full(b)), cmp.Compare(all[a].LoadBytes, all[b].LoadBytes))
	})
	return order[:min(width, len(order))]
}
