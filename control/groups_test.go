package control

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestReplicasAreCounted checks that a replica counts only if its node reports that it serves it.
// It is not enough that the node is alive. If one node started with an empty disk, its groups are
// degraded. If two did, the groups have no majority.
func TestReplicasAreCounted(t *testing.T) {
	groups := []meta.GroupMeta{groupOn(1, 1, 2, 3), groupOn(2, 1, 2, 3), groupOn(3, 1, 2, 3)}
	full := func(missing ...block.NodeID) servedReplicas {
		seen := newServed()
		for id := block.NodeID(1); id <= 3; id++ {
			seen.alive[id] = true
			var h wire.NodeHealth
			for _, g := range groups {
				empty := false
				for _, m := range missing {
					empty = empty || m == id
				}
				if !empty {
					h.Served = append(h.Served, wire.ServedReplica{Group: g.ID, Replica: block.ReplicaID(id),
						Follows: true})
				}
			}
			seen.tell(id, &h)
		}
		return seen
	}
	unused := full(2, 3)
	unused.unused = map[block.GroupID]bool{1: true, 3: true}
	for _, c := range []struct {
		name  string
		seen  servedReplicas
		words string
	}{
		{"two disks empty, and one group in use", unused, "3 of 3 groups are degraded, 1 have no majority (group 2)"},
		{"all there", full(), ""},
		{"one disk empty", full(2), "3 of 3 groups are degraded, 0 have no majority"},
		{"two disks empty", full(2, 3), "3 of 3 groups are degraded, 3 have no majority (groups 1, 2, 3)"},
		{"nobody told", aliveOf(nodesIn("", "", "")), ""},
		{"two nodes down", aliveOf(nodesIn("")), "3 have no majority"},
	} {
		var text, remedies strings.Builder
		for _, p := range c.seen.condition(groups).problems() {
			if p.Severity != api.SeverityError {
				t.Errorf("%s: %s", c.name, p.Severity)
			}
			text.WriteString(p.What)
			remedies.WriteString(p.Remedy)
		}
		if c.words == "" && text.Len() > 0 || !strings.Contains(text.String(), c.words) ||
			(remedies.Len() > 0) != (text.Len() > 0) {
			t.Errorf("%s: %q, %q; want %q", c.name, text.String(), remedies.String(), c.words)
		}
	}
	// All replicas are there, but have no leader yet, as in new groups.
	young := newServed()
	for id := block.NodeID(1); id <= 3; id++ {
		young.alive[id] = true
		young.tell(id, &wire.NodeHealth{Served: []wire.ServedReplica{{Group: 1, Replica: block.ReplicaID(id)}}})
	}
	if c := young.condition(groups[:1]); !c.unsettled {
		t.Error("an election is not asked about again")
	}
	if c := full(2).condition(groups); c.unsettled {
		t.Error("replicas that are missing are taken for an election")
	}
	if ps := young.condition(groups[:1]).problems(); len(ps) != 1 || ps[0].Severity != "warning" ||
		!strings.Contains(ps[0].What, "no leader now") {
		t.Errorf("%v", ps)
	}
	// A replica that was replaced, or votes under another id, does not count.
	seen := full()
	other := groupOn(1, 1, 2, 3)
	other.Replicas[0].Replica = 9
	if c := seen.condition([]meta.GroupMeta{other}); len(c.degraded) != 1 || len(c.stuck) != 0 {
		t.Errorf("%+v", c)
	}
	n := &api.Node{Id: 2, Alive: true}
	h := &wire.NodeHealth{Given: 6, Missing: 6}
	takeHealth(n, h)
	if ps := healthProblems(n, h); len(ps) != 1 || ps[0].Severity != api.SeverityError ||
		!strings.Contains(ps[0].What, "6 of 6 replicas that belong on this node are not on its disks") {
		t.Errorf("%v", ps)
	}
}

// TestTheCatalogIsBehindAMove checks that a group is not degraded when its new replica has taken the place
// of the old one, and only etcd does not say so yet.
func TestTheCatalogIsBehindAMove(t *testing.T) {
	g := groupOn(1, 1, 2, 3)
	g.Replicas[2].Leaving = true
	g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: 4, Disk: block.DiskID{4}, Replica: 4, Created: true,
		Joining: true})
	seen := newServed()
	tell := func(id block.NodeID, served ...wire.ServedReplica) {
		seen.alive[id] = true
		seen.tell(id, &wire.NodeHealth{Served: served})
	}
	for id := block.NodeID(1); id <= 4; id++ {
		tell(id, wire.ServedReplica{Group: 1, Replica: block.ReplicaID(id), Follows: true})
	}
	degraded := func() int { return len(seen.condition([]meta.GroupMeta{g}).degraded) }
	if degraded() > 0 {
		t.Error("during the move")
	}
	if tell(3); degraded() > 0 {
		t.Error("the new replica is in the place of the old one")
	}
	if tell(4); degraded() == 0 {
		t.Error("neither is there")
	}
}

// TestNoNodeIsReached checks that a new cluster, which has no groups yet, is not healthy for a gateway
// that reaches none of the nodes.
func TestNoNodeIsReached(t *testing.T) {
	nodes := []*api.Node{{Id: 1, Alive: true}, {Id: 2, Alive: true}, {Id: 3}}
	for _, c := range []struct {
		reached []block.NodeID
		nodes   []*api.Node
		want    int
	}{{nil, nodes, 1}, {[]block.NodeID{2}, nodes, 0}, {nil, nodes[2:], 0}, {nil, nil, 0}} {
		seen := newServed()
		for _, id := range c.reached {
			seen.alive[id] = true
		}
		if ps := seen.reachProblem(c.nodes); len(ps) != c.want ||
			c.want > 0 && ps[0].Severity != api.SeverityError {
			t.Errorf("%v of %v: %v", c.reached, c.nodes, ps)
		}
	}
}

// TestUsage checks that the usage of a volume is shown only if the leaders of all its groups have
// reported it.
func TestUsage(t *testing.T) {
	id := block.VolumeID{7}
	w := wellness{served: newServed(), copies: map[uint32][]wire.CopyHealth{}, used: map[block.VolumeID]int64{},
		led: map[block.GroupID]bool{}}
	say := func(node uint32, g block.GroupID, bytes int64) {
		w.take(&api.Node{Id: node, Alive: true}, &wire.NodeHealth{
			Served: []wire.ServedReplica{{Group: g, Replica: 1, Follows: true, Leads: true},
				{Group: 9, Replica: 2, Follows: true}},
			Used: []wire.VolumeUsage{{Volume: id, Bytes: bytes}},
		})
	}
	v := &api.Volume{Id: id.String(), Groups: []uint64{1, 2}}
	say(1, 1, 100)
	if w.addUsage(v); v.UsedBytes != nil {
		t.Errorf("%d bytes are told without a word of group 2", *v.UsedBytes)
	}
	say(2, 2, 20)
	if w.addUsage(v); v.UsedBytes == nil || *v.UsedBytes != 120 {
		t.Errorf("usage %v", v.UsedBytes)
	}
}
