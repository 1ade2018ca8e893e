package rescue

import (
	"slices"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func TestFateOfAGroup(t *testing.T) {
	// Replica n is on node n. Nodes 1 and 2 answer.
	voter := func(n int, was, will bool) wire.SurveyMember {
		return wire.SurveyMember{Replica: block.ReplicaID(n), Node: block.NodeID(n), Old: was, New: will}
	}
	a, b, c, d := voter(1, true, true), voter(2, true, true), voter(3, true, true), voter(4, true, true)
	for name, x := range map[string]struct {
		members []wire.SurveyMember
		lost    bool // replica 2, which is not open
		want    fate
	}{
		"one of three":             {[]wire.SurveyMember{a, c, d}, false, minority},
		"a disk is not mounted":    {[]wire.SurveyMember{a, b, c}, false, majority},
		"a disk was given up":      {[]wire.SurveyMember{a, b, c}, true, minority},
		"a learner does not count": {[]wire.SurveyMember{a, voter(2, false, false), c, d}, false, minority},
		"half of a joint change": {[]wire.SurveyMember{a, voter(2, false, true), voter(3, true, false), d},
			false, minority},
		"a blank new replica": {[]wire.SurveyMember{c, d}, false, nothing},
	} {
		s := &survey{eras: map[block.NodeID]block.Era{1: 0, 2: 0}, nodes: map[block.NodeID]meta.NodeMeta{}}
		g := &group{open: []replica{{wire.SurveyReplica{Replica: 1, Members: x.members}, 1}}}
		g.Replicas = []meta.ReplicaMeta{{Node: 2, Replica: 2, Lost: x.lost}}
		if s.judge(g); g.fate != x.want {
			t.Errorf("%s: fate %d, want %d", name, g.fate, x.want)
		}
	}
}

func TestClonesShareTheFateOfTheirAncestors(t *testing.T) {
	groups := map[block.GroupID]*group{1: {fate: majority}, 2: {fate: minority, behind: true}, 3: {}}
	for _, x := range []struct {
		line       []block.GroupID // of a clone, its parent, and so on
		want       string
		incomplete int
	}{
		{[]block.GroupID{1, 1}, api.RescueWhole, 0},
		{[]block.GroupID{1, 1, 2}, api.RescueBehind, 1},
		{[]block.GroupID{1, 3}, api.RescueLost, 0},
		{[]block.GroupID{2, 3, 2}, api.RescueLost, 1},
	} {
		s := &survey{groups: groups, byID: map[block.VolumeID]*meta.VolumeMeta{}}
		var v *meta.VolumeMeta
		var parent *meta.ParentMeta
		for _, g := range slices.Backward(x.line) {
			v = &meta.VolumeMeta{ID: block.NewUUID(), Spans: [][]block.GroupID{{g}}, Parent: parent}
			s.byID[v.ID], parent = v, &meta.ParentMeta{Volume: v.ID, Generation: 1, SizeBytes: block.Size}
		}
		s.snapshots = map[block.VolumeID][]meta.Snapshot{v.ID: {parent.View()}}
		if got, _ := s.state(v); got != x.want || len(s.incomplete(v)) != x.incomplete {
			t.Errorf("groups %v: %s with the incomplete snapshots %v", x.line, got, s.incomplete(v))
		}
	}
}

func TestGroupThatWasForcedUnknownToTheCatalog(t *testing.T) {
	s := &survey{eras: map[block.NodeID]block.Era{1: 1}, nodes: map[block.NodeID]meta.NodeMeta{}}
	alone := wire.SurveyReplica{Replica: 1, Conf: 1<<40 + 9,
		Members: []wire.SurveyMember{{Replica: 1, Node: 1, Old: true, New: true}}}
	for known, behind := range map[uint64]bool{7: true, alone.Conf: false} {
		g := &group{GroupMeta: meta.GroupMeta{ConfVersion: known}, open: []replica{{alone, 1}}}
		if s.judge(g); g.behind != behind {
			t.Errorf("the catalog knows the members of index %d: behind is %t", known, g.behind)
		}
	}
}
