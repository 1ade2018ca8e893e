package control

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

func TestBacklog(t *testing.T) {
	disk := block.DiskID{1}
	var groups []meta.GroupMeta
	for id := range block.GroupID(10) {
		groups = append(groups, meta.GroupMeta{ID: id + 1, Replicas: []meta.ReplicaMeta{{Node: 1, Disk: disk}}})
	}
	groups[0].Replicas = append(groups[0].Replicas, meta.ReplicaMeta{Node: 2, Joining: true})
	copying := func(reason string) []*api.Repair {
		return []*api.Repair{{Group: 1, Reason: reason, Bytes: 100, TotalBytes: 400, LeftSeconds: 3}}
	}
	for _, c := range []struct {
		name     string
		draining bool
		wanted   map[block.GroupID]int
		repairs  []*api.Repair
		want     *api.Backlog
	}{
		{name: "a repair", repairs: copying(api.RepairLost)},
		{name: "a drain that has not begun", draining: true, want: &api.Backlog{Replicas: 10, Bytes: 10_000}},
		{name: "a drain", draining: true, repairs: copying(api.RepairDrain),
			want: &api.Backlog{Replicas: 10, Bytes: 9_300, LeftSeconds: 93}},
		{name: "more replicas", wanted: map[block.GroupID]int{1: 3, 2: 3, 3: 1},
			repairs: copying(api.RepairAdded),
			want:    &api.Backlog{Replicas: 4, Bytes: 3_300, LeftSeconds: 33}},
	} {
		nodes := []*api.Node{{Id: 1, Replicas: 10,
			Disks: []*api.Disk{{Id: disk.String(), LiveBytes: 10_000, Draining: c.draining}}}}
		if got := backlogOf(groups, c.wanted, nodes, c.repairs); !proto.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}
