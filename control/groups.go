package control

import (
	"context"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

type replicaKey struct {
	group   block.GroupID
	replica block.ReplicaID
}

// servedReplicas holds what the nodes report about the replicas that they serve.
type servedReplicas struct {
	// alive holds the nodes that this gateway can reach.
	alive map[block.NodeID]bool
	// told holds each node's list of served replicas, if that list is complete. For a node that is alive but
	// has no list here, the catalog is trusted.
	told map[block.NodeID]map[replicaKey]wire.ServedReplica
	// came holds the registered nodes, with the disks that each found when it started.
	came map[block.NodeID]*api.Node
	// unused holds groups that no volume uses.
	unused map[block.GroupID]bool
}

func newServed() servedReplicas {
	return servedReplicas{alive: map[block.NodeID]bool{}, told: map[block.NodeID]map[replicaKey]wire.ServedReplica{},
		came: map[block.NodeID]*api.Node{}}
}

func (s servedReplicas) tell(id block.NodeID, h *wire.NodeHealth) {
	if len(h.Served) == wire.MaxHealthReplicas {
		return // the list may be incomplete
	}
	all := make(map[replicaKey]wire.ServedReplica, len(h.Served))
	for _, r := range h.Served {
		all[replicaKey{r.Group, r.Replica}] = r
	}
	s.told[id] = all
}

// count reports whether r votes in its group, and whether it follows the group's leader.
func (s servedReplicas) count(g block.GroupID, r meta.ReplicaMeta) (votes, follows bool) {
	if r.Dead() || !s.alive[r.Node] {
		return false, false
	}
	all, told := s.told[r.Node]
	if !told {
		n := s.came[r.Node]
		there := n == nil || hasDisk(n, r.Disk)
		return there, there
	}
	found, ok := all[replicaKey{g, r.Replica}]
	return ok, ok && found.Follows
}

// replaced reports whether the healthy replica r has left its group and its replacement has already taken
// over. The catalog learns of that a moment later.
func (s servedReplicas) replaced(g meta.GroupMeta, r meta.ReplicaMeta) bool {
	_, told := s.told[r.Node]
	n := s.came[r.Node]
	if !r.Leaving || r.Dead() || !told || !s.alive[r.Node] || n != nil && !hasDisk(n, r.Disk) {
		return false
	}
	return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool {
		_, follows := s.count(g.ID, r)
		return r.Joining && follows
	})
}

// condition summarizes the state of the groups.
type condition struct {
	all int
	// degraded lists groups that lack a replica, or have one that does not follow the leader. stuck lists
	// groups that have no majority and are used by a volume.
	degraded, stuck []block.GroupID
	// electing lists groups that have all replicas but no leader.
	electing []block.GroupID
	// unsettled means that in some group all voters are up, but not all of them follow the leader. An
	// election causes that for a moment.
	unsettled bool
}

func (s servedReplicas) condition(groups []meta.GroupMeta) condition {
	c := condition{all: len(groups)}
	for _, g := range groups {
		members, votes, follow := 0, 0, 0
		for _, r := range g.Replicas {
			if r.Joining {
				continue
			}
			members++
			v, f := s.count(g.ID, r)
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
		c.unsettled = c.unsettled || votes == members && follow < members
		switch {
		case votes == members && follow == 0:
			c.electing = append(c.electing, g.ID)
		case follow < members:
			c.degraded = append(c.degraded, g.ID)
		}
		if 2*votes <= members && !s.unused[g.ID] {
			c.stuck = append(c.stuck, g.ID)
		}
	}
	slices.Sort(c.degraded)
	slices.Sort(c.stuck)
	return c
}

// judge returns the condition of the groups, like servedReplicas.condition. It also fills seen.unused, so that
// groups without volumes do not count as stuck. A group remains after its last volume is deleted, but no I/O
// waits if it then loses its majority.
func (s *Server) judge(ctx context.Context, seen *servedReplicas, groups []meta.GroupMeta) (condition, error) {
	c := seen.condition(groups)
	if len(c.stuck) == 0 {
		return c, nil // the common case
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	if err != nil {
		return c, err
	}
	seen.unused = map[block.GroupID]bool{}
	for _, g := range c.stuck {
		seen.unused[g] = true
	}
	for _, v := range volumes {
		if v.State == meta.Deleting {
			continue
		}
		for _, g := range v.Groups() {
			delete(seen.unused, g)
		}
	}
	return seen.condition(groups), nil
}

// problems reports groups that are degraded or have no leader.
func (c condition) problems() (out []*api.Problem) {
	if len(c.electing) > 0 {
		out = append(out, &api.Problem{Severity: api.SeverityWarning,
			What: fmt.Sprintf("%d of %d groups have no leader now, although all their replicas are up",
				len(c.electing), c.all),
			Remedy: "they elect one within seconds; if not, check the network between the nodes"})
	}
	if len(c.degraded) == 0 {
		return out
	}
	p := &api.Problem{Severity: api.SeverityError,
		What:   fmt.Sprintf("%d of %d groups are degraded, %d have no majority", len(c.degraded), c.all, len(c.stuck)),
		Remedy: "stop no other node until they are whole: bring back the nodes that are down, and check that each node has its right disks (--disk) mounted"}
	if len(c.stuck) > 0 {
		p.What += fmt.Sprintf(" (%s): I/O to their chunks waits", nameGroups(c.stuck))
		p.Remedy = "bring back the nodes that are down, and the disks that nodes started without; I/O then resumes by itself. Where replicas are lost for good, see docs/reference/repair.md"
	}
	return append(out, p)
}

// maxNamedGroups bounds the number of groups that a message names.
const maxNamedGroups = 8

func nameGroups(ids []block.GroupID) string {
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

// missingProblem reports replicas that should be on a node's disks but are not.
func missingProblem(n *api.Node) *api.Problem {
	return &api.Problem{Severity: api.SeverityError,
		What: fmt.Sprintf("node %d: %d of %d replicas that belong on this node are not on its disks",
			n.Id, n.MissingReplicas, n.GivenReplicas),
		Remedy: "check its --disk and what is mounted there, and start it again with the right disks. A disk that stays away is replaced by copies of the other replicas, as long as those are a majority"}
}

// An election takes less than a second. If an election may have affected the nodes' health reports, wellness
// asks the nodes again, within these limits.
const (
	settleTries = 3
	settlePause = 300 * time.Millisecond
)

// wellness asks the nodes for their health and derives the condition of the groups. If an election may be in
// progress, it asks again, up to settleTries times in total.
func (s *Server) wellness(ctx context.Context,
	groups []meta.GroupMeta) (nodes []*api.Node, w wellness, c condition, err error) {
	for try := 1; ; try++ {
		if nodes, err = s.nodes(ctx); err != nil {
			return nil, w, c, err
		}
		w = s.addHealth(ctx, nodes, wire.TierOrder{})
		if c, err = s.judge(ctx, &w.served, groups); err != nil || !c.unsettled || try == settleTries {
			return nodes, w, c, err
		}
		select {
		case <-time.After(settlePause):
		case <-ctx.Done():
			return nodes, w, c, nil
		}
	}
}

// nodeAnswer is a node's answer, or the reason why there is none.
type nodeAnswer[T any] struct {
	said T
	err  error
	// away means that the node cannot be reached from here. A node that has not answered, but is
	// not away, may just be slow.
	away bool
}

func (s *Server) askNodes(ctx context.Context, ids []block.NodeID) []nodeAnswer[wire.NodeHealth] {
	return askAll(ctx, s, ids, s.catalog.client.NodeHealth)
}

// askAll sends a request to all nodes at the same time.
func askAll[T any](ctx context.Context, s *Server, ids []block.NodeID,
	ask func(context.Context, block.NodeID, func(T, error))) []nodeAnswer[T] {
	return together(ids, func(id block.NodeID) nodeAnswer[T] {
		a, err := call(ctx, s.catalog.loop, func(done func(nodeAnswer[T], error)) {
			ask(ctx, id, func(said T, err error) {
				done(nodeAnswer[T]{said, err, err != nil && s.catalog.client.Away(id)}, nil)
			})
		}, nil)
		if err != nil {
			a.err = err
		}
		return a
	})
}

// readyAskTime bounds the requests to nodes for a readiness probe.
const readyAskTime = 300 * time.Millisecond

// groupsReady checks the groups that pass the given filter. It returns an error if one of them is used by a
// volume and has no majority. It asks the nodes which replicas they serve. A node that answers counts as alive
// even without a lease.
func (s *Server) groupsReady(ctx context.Context, which func(block.GroupID) bool) error {
	live, err := meta.ListLive(ctx, s.store)
	if err != nil {
		return err
	}
	if len(live) == 0 {
		return block.Errorf(block.Unavailable, "no storage node is up")
	}
	groups, err := meta.ListGroups(ctx, s.store)
	if err != nil {
		return err
	}
	groups = slices.DeleteFunc(groups, func(g meta.GroupMeta) bool { return !which(g.ID) })
	seen := newServed()
	var ids []block.NodeID
	for _, g := range groups {
		for _, r := range g.Replicas {
			if !slices.Contains(ids, r.Node) {
				ids = append(ids, r.Node)
			}
		}
	}
	asking, cancel := context.WithTimeout(ctx, readyAskTime)
	defer cancel()
	for i, a := range s.askNodes(asking, ids) {
		_, alive := live[ids[i]]
		seen.alive[ids[i]] = a.err == nil || alive && !a.away
		if a.err == nil {
			seen.tell(ids[i], &a.said)
		}
	}
	c, err := s.judge(ctx, &seen, groups)
	if err == nil && len(c.stuck) > 0 {
		err = block.Errorf(block.Unavailable, "%d of %d groups have no majority (%s): `firn health` says why",
			len(c.stuck), c.all, nameGroups(c.stuck))
	}
	return err
}
