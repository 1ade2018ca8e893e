package control

import (
	"fmt"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// repairsOf returns the replicas that are being created or filled. It combines the orders in etcd
// with the copies that nodes report.
func repairsOf(groups []meta.GroupMeta, nodes []*api.Node,
	copies map[uint32][]wire.CopyHealth) (out []*api.Repair) {
	type key struct {
		group   uint64
		replica uint64
	}
	known := map[key]*api.Repair{}
	for _, g := range groups {
		var left meta.ReplicaMeta
		for _, r := range g.Replicas {
			if r.Leaving {
				left = r
			}
		}
		for _, r := range g.Replicas {
			if !r.Joining {
				continue
			}
			v := &api.Repair{Group: uint64(g.ID), Replica: uint64(r.Replica), Node: uint32(r.Node),
				Replaces: uint64(left.Replica), ReplacesNode: uint32(left.Node), Added: left.Replica == 0,
				Reason: reasonOf(left, nodes)}
			switch {
			case r.GivenUp:
				v.State = api.RepairGivenUp
			case r.Created:
				v.State = api.RepairJoining
			default:
				v.State = api.RepairOrdered
			}
			known[key{v.Group, v.Replica}] = v
			out = append(out, v)
		}
	}
	for _, g := range groups { // ordered by group
		for _, r := range g.Replicas {
			for _, c := range copies[uint32(r.Node)] {
				if c.Group != g.ID || c.Replica != r.Replica {
					continue
				}
				v := known[key{uint64(c.Group), uint64(c.Replica)}]
				if v == nil {
					v = &api.Repair{Group: uint64(c.Group), Replica: uint64(c.Replica), Node: uint32(r.Node),
						Reason: api.RepairBehind}
					out = append(out, v)
				}
				takeCopy(v, &c)
			}
		}
	}
	return out
}

// reasonOf returns why a new replica is being made. The parameter "left" is the replica that it replaces;
// left.Replica is 0 if the new replica is an additional one.
func reasonOf(left meta.ReplicaMeta, nodes []*api.Node) string {
	switch {
	case left.Replica == 0:
		return api.RepairAdded
	case left.Balance:
		return api.RepairBalance
	}
	for _, n := range nodes {
		if n.Id == uint32(left.Node) && slices.ContainsFunc(n.Disks,
			func(d *api.Disk) bool { return d.Id == left.Disk.String() && d.Draining }) {
			return api.RepairDrain
		}
	}
	return api.RepairLost
}

func takeCopy(v *api.Repair, c *wire.CopyHealth) {
	if v.State == api.RepairGivenUp {
		return
	}
	v.State = api.RepairWaiting
	if c.From != 0 {
		v.State = api.RepairCopying
	}
	v.FromNode, v.DoneChunks, v.TotalChunks = uint32(c.From), c.Done, c.Total
	v.Bytes, v.TotalBytes, v.LeftSeconds = c.Bytes, c.TotalBytes, c.LeftSeconds
}

// groupProblems reports groups that have lost their majority or some of their redundancy.
func groupProblems(groups []meta.GroupMeta, nodes []*api.Node, seen servedReplicas) (out []*api.Problem) {
	byID := map[uint32]*api.Node{}
	for _, n := range nodes {
		byID[n.Id] = n
	}
	lost := func(r meta.ReplicaMeta) bool {
		n := byID[uint32(r.Node)]
		return r.Dead() || n != nil && n.Alive && !hasDisk(n, r.Disk)
	}
	gone, repairing := 0, 0
	for _, g := range groups {
		if g.Joining() {
			// Count a repair only if the leaving replica is lost or its node is down. In all other cases a
			// replica is being added or moved, and nothing is lost.
			if slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool {
				n := byID[uint32(r.Node)]
				return r.Leaving && (lost(r) || n == nil || !n.Alive)
			}) {
				repairing++
			}
			continue
		}
		for _, r := range g.Replicas {
			if lost(r) {
				gone++
			}
		}
	}
	out = seen.condition(groups).problems()
	if gone > 0 {
		out = append(out, &api.Problem{Severity: api.SeverityError,
			What: fmt.Sprintf("%d %s lost, damaged, or on a failed or missing disk, and not being replaced yet",
				gone, pluralIs(gone, "replica")),
			Remedy: "if this lasts for more than a minute, a new replica has no place: it needs a majority of the group's other replicas, and a node that is up, has a disk with room and holds none of them. Check that the right disks are mounted; see docs/reference/repair.md"})
	}
	if repairing > 0 {
		out = append(out, &api.Problem{Severity: api.SeverityWarning,
			What:   fmt.Sprintf("%d of %d groups are being repaired", repairing, len(groups)),
			Remedy: "nothing: `firn status` shows how far it is"})
	}
	return append(out, zoneProblems(groups, byID)...)
}

// hasDisk reports whether the node has started with this disk, and the disk works.
func hasDisk(n *api.Node, id block.DiskID) bool {
	return slices.ContainsFunc(n.Disks, func(d *api.Disk) bool { return d.Id == id.String() && !d.Failed })
}

func pluralIs(n int, word string) string {
	if n == 1 {
		return word + " is"
	}
	return word + "s are"
}

// leastZones is how many zones a cluster needs so that groups of any size survive the loss of one
// zone.
const leastZones = 3

// zoneProblems reports groups that would lose their majority if one zone failed. It reports nothing if no
// node has a zone.
func zoneProblems(groups []meta.GroupMeta, nodes map[uint32]*api.Node) []*api.Problem {
	zones, crowded := map[string]bool{}, 0
	for _, n := range nodes {
		if n.Zone != "" {
			zones[n.Zone] = true
		}
	}
	if len(zones) == 0 {
		return nil
	}
	for _, g := range groups {
		in := map[string]int{}
		members, most := 0, 0
		for _, r := range g.Replicas {
			if n := nodes[uint32(r.Node)]; n != nil && !r.Leaving {
				members++
				in[n.Zone]++
				most = max(most, in[n.Zone])
			}
		}
		if most > 1 && 2*(members-most) <= members {
			crowded++
		}
	}
	if crowded == 0 {
		return nil
	}
	remedy := fmt.Sprintf("there are %d zones, use %d or more: start nodes with another --zone; replicas that are placed from then on use them",
		len(zones), leastZones)
	if len(zones) >= leastZones {
		remedy = "there are zones enough now; replicas that are placed from now on use them"
	}
	return []*api.Problem{{Severity: api.SeverityWarning, Remedy: remedy,
		What: fmt.Sprintf("%d of %d groups would lose their majority with one zone", crowded, len(groups))}}
}

// retiredProblem reports replicas that were replaced but still have data on a disk.
func retiredProblem(n *api.Node) *api.Problem {
	return &api.Problem{Severity: api.SeverityWarning,
		What: fmt.Sprintf("node %d holds the data of %d replaced %s", n.Id, n.RetiredReplicas,
			textfmt.Plural(int(n.RetiredReplicas), "replica")),
		Remedy: "nothing: it is removed once all other replicas of the group are healthy"}
}
