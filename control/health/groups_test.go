package health

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func nodesIn(zones ...string) (out []*api.Node) {
	for i, z := range zones {
		out = append(out, &api.Node{Id: uint32(i + 1), Zone: z, Alive: true,
			Disks: []*api.Disk{{Id: block.DiskID{byte(i + 1)}.String()}}})
	}
	return out
}

func groupOn(id block.GroupID, nodes ...block.NodeID) meta.GroupMeta {
	g := meta.GroupMeta{ID: id}
	for i, n := range nodes {
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: n, Disk: block.DiskID{byte(n)},
			Replica: block.ReplicaID(i + 1), Created: true})
	}
	return g
}

func aliveOf(nodes []*api.Node) Replicas {
	seen := NewReplicas()
	for _, n := range nodes {
		seen.Reachable[block.NodeID(n.Id)], seen.Nodes[block.NodeID(n.Id)] = n.Alive, n
	}
	return seen
}

func TestGroupProblems(t *testing.T) {
	three := nodesIn("", "", "")
	lost, two, joining := groupOn(1, 1, 2, 3), groupOn(1, 1, 2, 3), groupOn(1, 1, 2, 3)
	lost.Replicas[1].Lost = true
	two.Replicas[1].Lost, two.Replicas[2].Damaged = true, true
	swapped, failed := nodesIn("", "", ""), nodesIn("", "", "")
	swapped[2].Disks[0].Id = block.DiskID{9}.String()
	failed[2].Disks[0].Failed = true
	joining.Replicas[1].Damaged, joining.Replicas[1].Leaving = true, true
	joining.Replicas = append(joining.Replicas,
		meta.ReplicaMeta{Node: 2, Disk: block.DiskID{2}, Replica: 4, Joining: true})
	for _, c := range []struct {
		name     string
		group    meta.GroupMeta
		nodes    []*api.Node
		severity string
		words    string
	}{
		{"well", groupOn(1, 1, 2, 3), three, "", ""},
		{"lost", lost, three, "error error", "1 replica is lost, damaged, or on a failed or missing disk"},
		{"on a disk that is not there", groupOn(1, 1, 2, 3), swapped, "error error",
			"1 replica is lost, damaged, or on a failed or missing disk"},
		{"on a failed disk", groupOn(1, 1, 2, 3), failed, "error error",
			"1 replica is lost, damaged, or on a failed or missing disk"},
		{"a majority lost", two, three, "error error", "no majority"},
		{"being repaired", joining, three, "error warning", "1 of 1 groups are being repaired"},
		{"a zone each", groupOn(1, 1, 2, 3), nodesIn("a", "b", "c"), "", ""},
		{"two zones", groupOn(1, 1, 2, 3), nodesIn("a", "b", "a"), "warning", "with one zone"},
		{"five in three zones", groupOn(1, 1, 2, 3, 4, 5), nodesIn("a", "b", "c", "a", "b"), "", ""},
		{"one replica", groupOn(1, 1), nodesIn("a"), "", ""},
	} {
		var severity []string
		var text strings.Builder
		for _, p := range groupProblems([]meta.GroupMeta{c.group}, c.nodes, aliveOf(c.nodes)) {
			severity = append(severity, p.Severity)
			text.WriteString(p.What + "\n")
			if p.Remedy == "" {
				t.Errorf("%s: %q says not what to do", c.name, p.What)
			}
		}
		if strings.Join(severity, " ") != c.severity || !strings.Contains(text.String(), c.words) {
			t.Errorf("%s: %v: %s", c.name, severity, text.String())
		}
	}
}

// TestDownNodes checks that a node that is gone for good does not make the cluster unhealthy
// forever, once its replicas were replaced.
func TestDownNodes(t *testing.T) {
	nodes := nodesIn("", "", "", "")
	nodes[2].Alive, nodes[3].Alive = false, false
	got := nodeProblems(nodes, []meta.GroupMeta{groupOn(1, 1, 2, 3)})
	if len(got) != 2 || got[0].Severity != api.SeverityError || got[1].Severity != "warning" ||
		!strings.HasPrefix(got[1].What, "node 4 ") {
		t.Errorf("%v", got)
	}
}

// TestReplicasAreCounted checks that a replica counts only if its node reports that it serves it.
// It is not enough that the node is alive. If one node started with an empty disk, its groups are
// degraded. If two did, the groups have no majority.
func TestReplicasAreCounted(t *testing.T) {
	groups := []meta.GroupMeta{groupOn(1, 1, 2, 3), groupOn(2, 1, 2, 3), groupOn(3, 1, 2, 3)}
	full := func(missing ...block.NodeID) Replicas {
		seen := NewReplicas()
		for id := block.NodeID(1); id <= 3; id++ {
			seen.Reachable[id] = true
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
			seen.AddReport(id, &h)
		}
		return seen
	}
	unused := full(2, 3)
	unused.Unused = map[block.GroupID]bool{1: true, 3: true}
	for _, c := range []struct {
		name  string
		seen  Replicas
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
		for _, p := range c.seen.Condition(groups).problems() {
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
	young := NewReplicas()
	for id := block.NodeID(1); id <= 3; id++ {
		young.Reachable[id] = true
		young.AddReport(id, &wire.NodeHealth{Served: []wire.ServedReplica{{Group: 1, Replica: block.ReplicaID(id)}}})
	}
	if c := young.Condition(groups[:1]); !c.Unsettled {
		t.Error("an election is not asked about again")
	}
	if c := full(2).Condition(groups); c.Unsettled {
		t.Error("replicas that are missing are taken for an election")
	}
	if ps := young.Condition(groups[:1]).problems(); len(ps) != 1 || ps[0].Severity != "warning" ||
		!strings.Contains(ps[0].What, "no leader now") {
		t.Errorf("%v", ps)
	}
	// A replica that was replaced, or votes under another id, does not count.
	seen := full()
	other := groupOn(1, 1, 2, 3)
	other.Replicas[0].Replica = 9
	if c := seen.Condition([]meta.GroupMeta{other}); len(c.Degraded) != 1 || len(c.Stuck) != 0 {
		t.Errorf("%+v", c)
	}
}

// TestTheCatalogIsBehindAMove checks that a group is not degraded when its new replica has taken the place
// of the old one, and only etcd does not say so yet.
func TestTheCatalogIsBehindAMove(t *testing.T) {
	g := groupOn(1, 1, 2, 3)
	g.Replicas[2].Leaving = true
	g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: 4, Disk: block.DiskID{4}, Replica: 4, Created: true,
		Joining: true})
	seen := NewReplicas()
	tell := func(id block.NodeID, served ...wire.ServedReplica) {
		seen.Reachable[id] = true
		seen.AddReport(id, &wire.NodeHealth{Served: served})
	}
	for id := block.NodeID(1); id <= 4; id++ {
		tell(id, wire.ServedReplica{Group: 1, Replica: block.ReplicaID(id), Follows: true})
	}
	degraded := func() int { return len(seen.Condition([]meta.GroupMeta{g}).Degraded) }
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
		seen := NewReplicas()
		for _, id := range c.reached {
			seen.Reachable[id] = true
		}
		if ps := seen.reachProblem(c.nodes); len(ps) != c.want ||
			c.want > 0 && ps[0].Severity != api.SeverityError {
			t.Errorf("%v of %v: %v", c.reached, c.nodes, ps)
		}
	}
}
