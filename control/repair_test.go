package control

import (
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
