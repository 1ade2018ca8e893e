package control

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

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

func aliveOf(nodes []*api.Node) servedReplicas {
	seen := newServed()
	for _, n := range nodes {
		seen.alive[block.NodeID(n.Id)], seen.came[block.NodeID(n.Id)] = n.Alive, n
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

// TestRepairs checks that the orders in etcd and the copies that nodes report are combined into one
// list.
func TestRepairs(t *testing.T) {
	gs := []meta.GroupMeta{groupOn(1, 1, 2, 3), groupOn(2, 1, 2, 3), groupOn(3, 1, 2, 3), groupOn(4, 1, 2, 3)}
	for i := range gs[:3] {
		g := &gs[i]
		g.Replicas[2].Lost, g.Replicas[2].Leaving = true, true
		g.Replicas = append(g.Replicas, meta.ReplicaMeta{Node: 4, Disk: block.DiskID{4}, Replica: 9, Joining: true,
			Created: i > 0})
	}
	copies := map[uint32][]wire.CopyHealth{
		4: {{Group: 2, Replica: 9, From: 1, Done: 10, Total: 40, Bytes: 1 << 20, TotalBytes: 4 << 20, LeftSeconds: 90}},
		2: {{Group: 4, Replica: 2}},
	}
	gs[1].Replicas[2].Balance = true
	nodes := nodesIn("", "", "")
	repairs := repairsOf(gs, nodes, copies)
	want := []*api.Repair{
		{Group: 1, Replica: 9, Node: 4, Replaces: 3, ReplacesNode: 3, State: api.RepairOrdered,
			Reason: api.RepairLost},
		{Group: 2, Replica: 9, Node: 4, Replaces: 3, ReplacesNode: 3, State: api.RepairCopying, FromNode: 1,
			DoneChunks: 10, TotalChunks: 40, Reason: api.RepairBalance,
			Bytes: 1 << 20, TotalBytes: 4 << 20, LeftSeconds: 90},
		{Group: 3, Replica: 9, Node: 4, Replaces: 3, ReplacesNode: 3, State: api.RepairJoining,
			Reason: api.RepairLost},
		{Group: 4, Replica: 2, Node: 2, State: api.RepairWaiting, Reason: api.RepairBehind},
	}
	if len(repairs) != len(want) {
		t.Fatalf("%v", repairs)
	}
	for i := range want {
		if !proto.Equal(repairs[i], want[i]) {
			t.Errorf("%v, want %v", repairs[i], want[i])
		}
	}
	nodes[2].Disks[0].Draining = true
	if r := repairsOf(gs[:1], nodes, nil); r[0].Reason != api.RepairDrain {
		t.Errorf("from a disk that is being drained: %v", r)
	}
}
