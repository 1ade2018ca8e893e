package rescue

import (
	"context"
	"errors"
	"maps"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// survey is the catalog, and what the nodes said after it was read.
type survey struct {
	record    meta.RescueMeta
	progress  meta.RescueProgress
	volumes   []meta.VolumeMeta
	byID      map[block.VolumeID]*meta.VolumeMeta
	snapshots map[block.VolumeID][]meta.Snapshot
	// nodes also has those that only groups know.
	nodes map[block.NodeID]meta.NodeMeta
	// eras has an entry for each node that has answered.
	eras   map[block.NodeID]block.Era
	groups map[block.GroupID]*group
}

func (c Cluster) survey(ctx context.Context) (*survey, error) {
	s := &survey{byID: map[block.VolumeID]*meta.VolumeMeta{}, snapshots: map[block.VolumeID][]meta.Snapshot{},
		nodes: map[block.NodeID]meta.NodeMeta{}, eras: map[block.NodeID]block.Era{}, groups: map[block.GroupID]*group{}}
	if err := s.read(ctx, c.Store); err != nil {
		return nil, NeedsEtcd(err)
	}
	ids := slices.DeleteFunc(slices.Sorted(maps.Keys(s.nodes)), s.record.GaveUp)
	answers, err := c.askAll(ctx, ids, wire.Request{Kind: wire.ReqReplicas})
	if err != nil {
		return nil, err
	}
	for i, a := range answers {
		if err := s.add(ids[i], a); err != nil {
			return nil, err
		}
	}
	if len(s.eras) == 0 {
		return nil, block.Errorf(block.Unavailable, "no node answers: start those that have survived, and try again")
	}
	for _, g := range s.sortedGroups() {
		s.judge(g)
		if !g.behind {
			continue
		}
		a, err := c.ask(ctx, g.open[0].node, wire.Request{Kind: wire.ReqVolumes, Group: g.ID})
		if err != nil {
			return nil, err
		}
		for _, v := range a.Volumes {
			g.volumes[v.ID] = v
		}
	}
	return s, nil
}

func (s *survey) read(ctx context.Context, store meta.Store) (err error) {
	if s.record, err = meta.GetRescue(ctx, store); err != nil {
		return err
	}
	if s.progress, err = meta.GetRescueProgress(ctx, store); err != nil {
		return err
	}
	if s.volumes, err = meta.ListVolumes(ctx, store); err != nil {
		return err
	}
	for i, v := range s.volumes {
		s.byID[v.ID] = &s.volumes[i]
	}
	snapshots, err := meta.ListSnapshots(ctx, store)
	if err != nil {
		return err
	}
	for _, of := range snapshots {
		s.snapshots[of.Volume] = of.Snapshots
	}
	nodes, err := meta.ListNodes(ctx, store)
	if err != nil {
		return err
	}
	for _, n := range nodes {
		s.nodes[n.ID] = n
	}
	groups, _, err := store.List(ctx, meta.GroupsPrefix) // with those that have ended
	for _, kv := range groups {
		g, err := meta.DecodeGroup(kv)
		if err != nil {
			return err
		}
		s.group(g.ID).GroupMeta = g
	}
	return err
}

// add takes in a node's list of replicas.
func (s *survey) add(id block.NodeID, a answer) error {
	switch {
	case errors.Is(a.err, block.Unavailable):
		return nil
	case a.err != nil:
		return block.Wrap(block.Unsupported, a.err, "a rescue needs a newer build on node %d: upgrade it first", id)
	}
	s.eras[id] = a.Era
	for _, r := range a.Replicas {
		if r.Opening {
			return waitFor("node %d is still opening its replica of group %d: try again when it has", id, r.Group)
		}
		g := s.group(r.Group)
		g.open = append(g.open, replica{r, id})
	}
	return nil
}

func (s *survey) group(id block.GroupID) *group {
	if s.groups[id] == nil {
		s.groups[id] = &group{GroupMeta: meta.GroupMeta{ID: id}, volumes: map[block.VolumeID]wire.SurveyVolume{}}
	}
	return s.groups[id]
}

func (s *survey) sortedGroups() (out []*group) {
	for _, id := range slices.Sorted(maps.Keys(s.groups)) {
		if g := s.groups[id]; !g.Ended {
			out = append(out, g)
		}
	}
	return out
}

func (s *survey) answers(id block.NodeID) bool {
	_, ok := s.eras[id]
	return ok
}

// answer holds all pages of a node's answer.
type answer struct {
	wire.Survey
	err error
}

// ask sends a request to a node that has answered before.
func (c Cluster) ask(ctx context.Context, id block.NodeID, q wire.Request) (wire.Survey, error) {
	all, err := c.askAll(ctx, []block.NodeID{id}, q)
	if err != nil {
		return wire.Survey{}, err
	}
	if err := all[0].err; err != nil {
		return wire.Survey{}, waitFor("group %d: %v", q.Group, err)
	}
	return all[0].Survey, nil
}

// askAll sends a request to several nodes at once.
func (c Cluster) askAll(ctx context.Context, ids []block.NodeID, q wire.Request) ([]answer, error) {
	out, left := make([]answer, len(ids)), len(ids)
	if left == 0 {
		return nil, nil
	}
	return out, c.await(ctx, func(done func()) {
		for i, id := range ids {
			c.askPages(ctx, id, q, &out[i], func() {
				if left--; left == 0 {
					done()
				}
			})
		}
	})
}

// askPages adds the page that q asks for to a, and all later ones. It runs on the client's loop.
func (c Cluster) askPages(ctx context.Context, id block.NodeID, q wire.Request, a *answer, done func()) {
	l := c.Client.Loop()
	until := l.Now().Add(silence)
	var send func()
	send = func() {
		last := l.Now() >= until || ctx.Err() != nil
		c.Client.NodeSurvey(ctx, id, q, func(page wire.Survey, err error) {
			a.Era, a.err = page.Era, err
			a.Replicas, a.Volumes = append(a.Replicas, page.Replicas...), append(a.Volumes, page.Volumes...)
			switch {
			case errors.Is(err, block.Unavailable) && !last:
				l.After(retryPause, send)
			case len(page.Replicas) == wire.MaxSurveyItems:
				q.Group = page.Replicas[wire.MaxSurveyItems-1].Group
				c.askPages(ctx, id, q, a, done)
			case len(page.Volumes) == wire.MaxSurveyItems:
				q.Volume = page.Volumes[wire.MaxSurveyItems-1].ID
				c.askPages(ctx, id, q, a, done)
			default:
				done()
			}
		})
	}
	send()
}
