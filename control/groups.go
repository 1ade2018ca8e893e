package control

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// judge returns the condition of the groups, like health.Replicas.Condition. It also fills seen.Unused, so that
// groups without volumes do not count as stuck. A group remains after its last volume is deleted, but no I/O
// waits if it then loses its majority.
func (s *Server) judge(ctx context.Context, seen *health.Replicas,
	groups []meta.GroupMeta) (health.Condition, error) {
	c := seen.Condition(groups)
	if len(c.Stuck) == 0 {
		return c, nil // the common case
	}
	volumes, err := meta.ListVolumes(ctx, s.store)
	if err != nil {
		return c, err
	}
	seen.Unused = map[block.GroupID]bool{}
	for _, g := range c.Stuck {
		seen.Unused[g] = true
	}
	for _, v := range volumes {
		if v.State == meta.Deleting {
			continue
		}
		for _, g := range v.Groups() {
			delete(seen.Unused, g)
		}
	}
	return seen.Condition(groups), nil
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
	groups []meta.GroupMeta) (nodes []*api.Node, w nodeReports, c health.Condition, err error) {
	for try := 1; ; try++ {
		if nodes, err = s.nodes(ctx); err != nil {
			return nil, w, c, err
		}
		w = s.addHealth(ctx, nodes, wire.TierRequest{})
		if c, err = s.judge(ctx, &w.served, groups); err != nil || !c.Unsettled || try == settleTries {
			return nodes, w, c, err
		}
		select {
		case <-time.After(settlePause):
		case <-ctx.Done():
			return nodes, w, c, nil
		}
	}
}

// nodeResponse is a node's answer, or the reason why there is none.
type nodeResponse[T any] struct {
	said T
	err  error
	// away means that the node cannot be reached from here. A node that has not answered, but is
	// not away, may just be slow.
	away bool
}

func (s *Server) queryNodes(ctx context.Context, ids []block.NodeID) []nodeResponse[wire.NodeHealth] {
	return queryAll(ctx, s, ids, s.catalog.client.NodeHealth)
}

// queryAll sends a request to all nodes at the same time.
func queryAll[T any](ctx context.Context, s *Server, ids []block.NodeID,
	ask func(context.Context, block.NodeID, func(T, error))) []nodeResponse[T] {
	return together(ids, func(id block.NodeID) nodeResponse[T] {
		a, err := loop.Await(ctx, s.catalog.loop, func(done func(nodeResponse[T], error)) {
			ask(ctx, id, func(said T, err error) {
				done(nodeResponse[T]{said, err, err != nil && s.catalog.client.Away(id)}, nil)
			})
		}, nil)
		if err != nil {
			a.err = err
		}
		return a
	})
}

// readyQueryTimeout bounds the requests to nodes for a readiness probe.
const readyQueryTimeout = 300 * time.Millisecond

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
	seen := health.NewReplicas()
	var ids []block.NodeID
	for _, g := range groups {
		for _, r := range g.Replicas {
			if !slices.Contains(ids, r.Node) {
				ids = append(ids, r.Node)
			}
		}
	}
	asking, cancel := context.WithTimeout(ctx, readyQueryTimeout)
	defer cancel()
	for i, a := range s.queryNodes(asking, ids) {
		_, alive := live[ids[i]]
		seen.Reachable[ids[i]] = a.err == nil || alive && !a.away
		if a.err == nil {
			seen.AddReport(ids[i], &a.said)
		}
	}
	c, err := s.judge(ctx, &seen, groups)
	if err == nil && len(c.Stuck) > 0 {
		err = block.Errorf(block.Unavailable, "%d of %d groups have no majority (%s): `firn health` says why",
			len(c.Stuck), len(groups), health.NameGroups(c.Stuck))
	}
	return err
}
