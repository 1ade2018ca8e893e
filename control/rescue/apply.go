package rescue

import (
	"context"
	"errors"
	"maps"
	"slices"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// Apply gives up the nodes in gone, and makes every group go on that has a survivor. It returns the outcome when all
// volumes that are not lost can be used. It changes nothing if one of these nodes is alive, or another one is silent.
func (c Cluster) Apply(ctx context.Context, gone []uint32) (*api.RescuePlan, error) {
	var before, after *api.RescuePlan
	err := c.retry(ctx, func() error {
		s, err := c.survey(ctx)
		if err != nil {
			return err
		}
		before = s.plan()
		return c.begin(ctx, s, gone)
	})
	if err != nil {
		return nil, err
	}
	err = c.retry(ctx, func() error {
		s, err := c.survey(ctx)
		if err != nil {
			return err
		}
		if after = s.plan(); !s.unfinished() {
			return nil
		}
		return c.advance(ctx, s)
	})
	if err != nil {
		return nil, block.Wrap(block.KindOf(err), err, "the rescue is unfinished, and `firn rescue` continues it")
	}
	after.Gone, after.Needed = before.Gone, false
	return after, nil
}

// begin starts a new era, unless that was done before.
func (c Cluster) begin(ctx context.Context, s *survey, gone []uint32) error {
	live, err := meta.ListLive(ctx, c.Store)
	if err != nil {
		return NeedsEtcd(err)
	}
	var fresh []block.NodeID
	for _, n := range gone {
		id := block.NodeID(n)
		_, leased := live[id]
		switch {
		case id == 0 || id > meta.MaxNodeID:
			return block.Errorf(block.Invalid, "node id %d: use 1 to %d", id, meta.MaxNodeID)
		case s.record.GaveUp(id):
		case s.answers(id):
			return block.Errorf(block.Busy, "node %d is alive, so nothing was changed: see `firn health`", id)
		case leased:
			return waitFor("node %d does not answer here but still reaches etcd, so nothing was changed: repair the network, or turn the node off", id)
		default:
			fresh = append(fresh, id)
		}
	}
	if err := s.checkSurvivors(fresh); err != nil {
		return err
	}
	if len(fresh) == 0 && (s.unfinished() || len(s.minorities()) == 0) {
		return nil
	}
	if err := meta.Require(ctx, c.Store, feature.Rescue); err != nil {
		return err
	}
	// A cluster that has never claimed an object store forgets this at its first claim.
	if _, err := meta.ChangeStore(ctx, c.Store, func(m *meta.StoreMeta) { m.Rescued = true }); err != nil {
		return err
	}
	return meta.RecordRescue(ctx, c.Store, meta.RescueMeta{Era: s.record.Era + 1, Nodes: fresh}, nil)
}

// checkSurvivors checks that all nodes answer, and have the catalog's era on their disks. It leaves out those that
// were given up, and those in except.
func (s *survey) checkSurvivors(except []block.NodeID) error {
	for _, id := range slices.Sorted(maps.Keys(s.nodes)) {
		switch {
		case s.record.GaveUp(id) || slices.Contains(except, id):
		case !s.answers(id):
			return waitFor("node %d was not to be given up, but does not answer: start it, or run `firn rescue` again", id)
		case s.eras[id] != s.record.Era:
			return waitFor("node %d and this etcd disagree about earlier rescues: check the node's --etcd, and its log", id)
		}
	}
	return nil
}

// advance does all that can be done now. It returns nil once the rescue has finished.
func (c Cluster) advance(ctx context.Context, s *survey) error {
	if err := s.checkSurvivors(nil); err != nil {
		return err
	}
	if err := meta.ForgetGivenUp(ctx, c.Store, s.record); err != nil {
		return err
	}
	marked, err := c.markVolumes(ctx, s)
	if err != nil {
		return err
	}
	if groups := s.minorities(); len(groups) > 0 {
		return c.force(ctx, s, groups)
	}
	if marked {
		return waitFor("the catalog keeps changing")
	}
	for _, g := range s.sortedGroups() {
		if err := c.settle(ctx, s, g); err != nil {
			return err
		}
	}
	behind := slices.DeleteFunc(slices.Clone(s.volumes), func(v meta.VolumeMeta) bool {
		state, _ := s.state(&v)
		return state != api.RescueBehind || v.State != meta.Ready
	})
	for some := range slices.Chunk(behind, maxFences) {
		if err := c.fence(ctx, some); err != nil {
			return err
		}
	}
	return meta.FinishRescue(ctx, c.Store)
}

// maxFences bounds the volumes that are fenced at once.
const maxFences = 64

// fence makes the volumes' snapshots readable, and proves that all their groups commit.
func (c Cluster) fence(ctx context.Context, volumes []meta.VolumeMeta) error {
	var failed error
	left := len(volumes)
	if err := c.await(ctx, func(done func()) {
		for _, v := range volumes {
			c.Client.FenceRescued(ctx, v, func(err error) {
				if err != nil {
					failed = pending{err}
				}
				if left--; left == 0 {
					done()
				}
			})
		}
	}); err != nil {
		return err
	}
	return failed
}

// markVolumes cuts off the users of volumes that are not whole, and renames incomplete snapshots. That comes before
// their groups are forced, since the next attachment hides what a group has missed.
func (c Cluster) markVolumes(ctx context.Context, s *survey) (changed bool, err error) {
	// A clone that is attached anew must find its parent in the new era, or it would use what is cached of that.
	parentsFirst := func(a, b meta.VolumeMeta) int { return len(s.lineage(&a)) - len(s.lineage(&b)) }
	for _, v := range slices.SortedStableFunc(slices.Values(s.volumes), parentsFirst) {
		if state, _ := s.state(&v); state == api.RescueWhole || v.State != meta.Ready {
			continue
		}
		if v.Epoch.Era() < s.record.Era {
			last := s.lastAttachment(v.ID)
			changed, err = true, meta.RescueVolume(ctx, c.Store, v.ID, s.record.Era, last.Epoch, last.Closed)
		}
		for _, one := range s.incomplete(&v) {
			if err == nil && one.Name != one.IncompleteName() {
				changed, err = true, meta.MarkSnapshotIncomplete(ctx, c.Store, v.ID, one.ID)
			}
		}
		if errors.Is(err, block.NotFound) {
			err = pending{err} // it was removed meanwhile
		}
		if err != nil {
			break
		}
	}
	return changed, err
}

// lastAttachment returns the newest record of a volume in the groups that are behind.
func (s *survey) lastAttachment(id block.VolumeID) (last wire.SurveyVolume) {
	for _, g := range s.groups {
		if has := g.volumes[id]; has.Epoch > last.Epoch || has.Epoch == last.Epoch && has.Closed {
			last = has
		}
	}
	return last
}

// force orders the most advanced replica of each group to go on, with the other voters that have survived.
func (c Cluster) force(ctx context.Context, s *survey, groups []*group) error {
	var ids []block.GroupID
	for _, g := range groups {
		if slices.ContainsFunc(g.open, func(r replica) bool { return r.Leads }) { // so its logs may still change
			return waitFor("the leader of group %d has not noticed that its majority is gone", g.ID)
		}
		ids = append(ids, g.ID)
	}
	if err := meta.RecordRescue(ctx, c.Store, s.record, ids); err != nil {
		return err
	}
	for _, g := range groups {
		best := g.open[0]
		q := wire.Request{Kind: wire.ReqForce, Group: g.ID, Token: block.Version(best.Index),
			Epoch: s.record.Era.FirstEpoch()}
		for _, m := range best.Members {
			if m.New && g.isOpen(m) {
				q.Keep = append(q.Keep, m.Replica)
			}
		}
		if _, err := c.ask(ctx, best.node, q); err != nil {
			return err
		}
	}
	return waitFor("group %d has no majority yet", ids[0])
}

// settle checks that a group has a leader and that the survey has all its volumes, or else records its loss.
func (c Cluster) settle(ctx context.Context, s *survey, g *group) error {
	if g.fate == nothing {
		for _, r := range g.Replicas {
			if s.record.GaveUp(r.Node) && !r.Lost && s.uses(g.ID) {
				if err := meta.MarkReplicaLost(ctx, c.Store, g.ID, r.Replica, r.Disk); err != nil {
					return err
				}
			}
		}
		return nil
	}
	if !slices.ContainsFunc(g.open, func(r replica) bool { return r.Reconciled || r.Leads && !g.behind }) {
		return waitFor("group %d is not in service yet: `firn health` says if a survivor lacks a disk", g.ID)
	}
	for id, has := range g.volumes {
		v := s.byID[id]
		if v == nil && has.Name != "" || v != nil && v.State != meta.Deleting && v.Generation < has.Generation {
			return waitFor("the catalog lacks what group %d knows", g.ID)
		}
	}
	return nil
}

func (s *survey) uses(id block.GroupID) bool {
	return slices.ContainsFunc(s.volumes, func(v meta.VolumeMeta) bool { return slices.Contains(v.Groups(), id) })
}
