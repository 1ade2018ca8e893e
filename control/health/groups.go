package health

import (
	"fmt"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// groupProblems reports groups that have lost their majority or some of their redundancy.
func groupProblems(groups []meta.GroupMeta, nodes []*api.Node, seen Replicas) (out []*api.Problem) {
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
	out = seen.Condition(groups).problems()
	if gone > 0 {
		out = append(out, &api.Problem{Code: api.ProblemReplicasLost, Severity: api.SeverityError,
			What: fmt.Sprintf("%d %s lost, damaged, or on a failed or missing disk, and not being replaced yet",
				gone, pluralIs(gone, "replica")),
			Remedy: "if this lasts for more than a minute, a new replica has no place: it needs a majority of the group's other replicas, and a node that is up, has a disk with room and holds none of them. Check that the right disks are mounted; see docs/reference/repair.md"})
	}
	if repairing > 0 {
		out = append(out, &api.Problem{Code: api.ProblemGroupsRepairing, Severity: api.SeverityWarning,
			What:   fmt.Sprintf("%d of %d groups are being repaired", repairing, len(groups)),
			Remedy: "nothing: `firn status` shows how far it is"})
	}
	return append(out, zoneProblems(groups, byID)...)
}

// problems reports groups that are degraded or have no leader.
func (c Condition) problems() (out []*api.Problem) {
	if len(c.electing) > 0 {
		out = append(out, &api.Problem{Code: api.ProblemGroupsWithoutLeader, Severity: api.SeverityWarning,
			What: fmt.Sprintf("%d of %d groups have no leader now, although all their replicas are up",
				len(c.electing), c.all),
			Remedy: "they elect one within seconds; if not, check the network between the nodes"})
	}
	if len(c.Degraded) == 0 {
		return out
	}
	p := &api.Problem{Code: api.ProblemGroupsDegraded, Severity: api.SeverityError,
		What:   fmt.Sprintf("%d of %d groups are degraded, %d have no majority", len(c.Degraded), c.all, len(c.Stuck)),
		Remedy: "stop no other node until they are whole: bring back the nodes that are down, and check that each node has its right disks (--disk) mounted"}
	if len(c.Stuck) > 0 {
		p.Code = api.ProblemGroupsWithoutMajority
		p.What += fmt.Sprintf(" (%s): I/O to their chunks waits", NameGroups(c.Stuck))
		p.Remedy = "bring back the nodes that are down, and the disks that nodes started without; I/O then resumes by itself. Where replicas are lost for good, see docs/reference/rescue.md"
	}
	return append(out, p)
}

// maxNamedGroups bounds the number of groups that a message names.
const maxNamedGroups = 8

// NameGroups lists the first groups for a message.
func NameGroups(ids []block.GroupID) string {
	out := textfmt.Plural(len(ids), "group")
	for i, id := range ids {
		if i == maxNamedGroups {
			return out + fmt.Sprintf(" and %d more", len(ids)-i)
		}
		if i > 0 {
			out += ","
		}
		out += fmt.Sprintf(" %d", id)
	}
	return out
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
			if n := nodes[uint32(r.Node)]; n != nil && !r.Joining {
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
	remedy := fmt.Sprintf("there are %d zones, use %d or more: add servers, or start nodes with another --zone; replicas then move there by themselves",
		len(zones), leastZones)
	if len(zones) >= leastZones {
		remedy = "nothing: replicas move apart by themselves, as `firn status` shows. If none moves, check that all nodes are up, that none has --balance=false, and that the other zones have room"
	}
	return []*api.Problem{{Code: api.ProblemZonesTooFew, Severity: api.SeverityWarning, Remedy: remedy,
		What: fmt.Sprintf("%d of %d groups would lose their majority with one zone", crowded, len(groups))}}
}
