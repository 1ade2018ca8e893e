package health

import (
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

type replicaKey struct {
	group   block.GroupID
	replica block.ReplicaID
}

// Replicas holds what the nodes report about the replicas that they serve.
type Replicas struct {
	// Reachable holds the nodes that this gateway can reach.
	Reachable map[block.NodeID]bool
	// reported holds each node's list of served replicas, if that list is complete. For a node that is
	// alive but has no list here, the catalog is trusted.
	reported map[block.NodeID]map[replicaKey]wire.ServedReplica
	// Nodes holds the registered nodes, with the disks that each found when it started.
	Nodes map[block.NodeID]*api.Node
	// Unused holds groups that no volume uses.
	Unused map[block.GroupID]bool
}

// NewReplicas returns Replicas without any node.
func NewReplicas() Replicas {
	return Replicas{Reachable: map[block.NodeID]bool{},
		reported: map[block.NodeID]map[replicaKey]wire.ServedReplica{}, Nodes: map[block.NodeID]*api.Node{}}
}

// AddReport notes the replicas that a node says it serves.
func (s Replicas) AddReport(id block.NodeID, h *wire.NodeHealth) {
	if len(h.Served) == wire.MaxHealthReplicas {
		return // the list may be incomplete
	}
	all := make(map[replicaKey]wire.ServedReplica, len(h.Served))
	for _, r := range h.Served {
		all[replicaKey{r.Group, r.Replica}] = r
	}
	s.reported[id] = all
}

// Count reports whether r votes in its group, and whether it follows the group's leader.
func (s Replicas) Count(g block.GroupID, r meta.ReplicaMeta) (votes, follows bool) {
	if r.Dead() || !s.Reachable[r.Node] {
		return false, false
	}
	all, told := s.reported[r.Node]
	if !told {
		n := s.Nodes[r.Node]
		there := n == nil || hasDisk(n, r.Disk)
		return there, there
	}
	found, ok := all[replicaKey{g, r.Replica}]
	return ok, ok && found.Follows
}

// replaced reports whether the healthy replica r has left its group and its replacement has already taken
// over. The catalog learns of that a moment later.
func (s Replicas) replaced(g meta.GroupMeta, r meta.ReplicaMeta) bool {
	_, told := s.reported[r.Node]
	n := s.Nodes[r.Node]
	if !r.Leaving || r.Dead() || !told || !s.Reachable[r.Node] || n != nil && !hasDisk(n, r.Disk) {
		return false
	}
	return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool {
		_, follows := s.Count(g.ID, r)
		return r.Joining && follows
	})
}

// Condition summarizes the state of the groups.
type Condition struct {
	all int
	// Degraded lists groups that lack a replica, or have one that does not follow the leader. Stuck lists
	// groups that have no majority and are used by a volume.
	Degraded, Stuck []block.GroupID
	// electing lists groups that have all replicas but no leader.
	electing []block.GroupID
	// Unsettled means that in some group all voters are up, but not all of them follow the leader. An
	// election causes that for a moment.
	Unsettled bool
}

// Condition judges the groups by their replicas.
func (s Replicas) Condition(groups []meta.GroupMeta) Condition {
	c := Condition{all: len(groups)}
	for _, g := range groups {
		members, votes, follow := 0, 0, 0
		for _, r := range g.Replicas {
			if r.Joining {
				continue
			}
			members++
			v, f := s.Count(g.ID, r)
			if !v && s.replaced(g, r) {
				v, f = true, true
			}
			if v {
				votes++
			}
			if f {
				follow++
			}
		}
		c.Unsettled = c.Unsettled || votes == members && follow < members
		switch {
		case votes == members && follow == 0:
			c.electing = append(c.electing, g.ID)
		case follow < members:
			c.Degraded = append(c.Degraded, g.ID)
		}
		if 2*votes <= members && !s.Unused[g.ID] {
			c.Stuck = append(c.Stuck, g.ID)
		}
	}
	slices.Sort(c.Degraded)
	slices.Sort(c.Stuck)
	return c
}

// hasDisk reports whether the node has started with this disk, and the disk works.
func hasDisk(n *api.Node, id block.DiskID) bool {
	return slices.ContainsFunc(n.Disks, func(d *api.Disk) bool { return d.Id == id.String() && !d.Failed })
}
