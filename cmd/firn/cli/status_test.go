package cli

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"firn.io/firn/api"
)

// TestStatusView checks that unknown values are left out, and that status and health end with the
// same verdict.
func TestStatusView(t *testing.T) {
	volume := func() *api.Volume {
		used := int64(1 << 20)
		return &api.Volume{Name: "demo", SizeBytes: 1 << 30, Replicas: 3,
			State: "ready", AttachedTo: "gw", Groups: []uint64{1}, UsedBytes: &used}
	}
	away := &api.StatusResponse{Gateway: "gw", Partial: true, Volumes: []*api.Volume{volume()},
		Problems: []*api.Problem{{Severity: "error", What: "etcd does not answer", Remedy: "start it"}}}
	well := &api.StatusResponse{Gateway: "gw",
		Nodes: []*api.Node{{Id: 1, Alive: true, Disks: []*api.Disk{{Id: "d"}}}}, Groups: 1,
		DegradedGroups: 0,
		Gateways:       []*api.Gateway{{Id: "gw", ApiAddr: "a", NbdAddr: "b"}, {Id: "other-gateway"}},
		Volumes:        []*api.Volume{volume()},
		Problems:       []*api.Problem{{Severity: "warning", What: "w", Remedy: "r"}}}
	for _, c := range []struct {
		name            string
		s               *api.StatusResponse
		has, lacks      []string // in the text
		fields, noField []string // in the JSON
	}{
		{"etcd away", away, []string{"unknown, etcd does not answer", "not healthy: 1 error, 0 warnings"},
			[]string{"0 of 0 nodes"},
			[]string{`"partial": true`, `"healthy": false`},
			[]string{`"nodes"`, `"groups"`, `"replicas"`, `"gateways"`, `"used_bytes"`}},
		{"well", well, []string{"other-gateway", "healthy, with 1 warning", "1M"}, []string{"unknown, etcd"},
			[]string{`"partial": false`, `"degraded_groups": 0`, `"used_bytes": 1048576`, `"id": "other-gateway"`},
			[]string{`"fill_percent"`, `"halted_replicas"`}},
	} {
		var text strings.Builder
		writeStatus(&text, c.s)
		data, err := json.MarshalIndent(JSON(c.s), "", "  ")
		if err != nil {
			t.Fatal(err)
		}
		for _, w := range c.has {
			if !strings.Contains(text.String(), w) {
				t.Errorf("%s: no %q in\n%s", c.name, w, text.String())
			}
		}
		for _, w := range c.lacks {
			if strings.Contains(text.String(), w) {
				t.Errorf("%s: %q in\n%s", c.name, w, text.String())
			}
		}
		for _, f := range c.fields {
			if !bytes.Contains(data, []byte(f)) {
				t.Errorf("%s: no %s in\n%s", c.name, f, data)
			}
		}
		for _, f := range c.noField {
			if bytes.Contains(data, []byte(f)) {
				t.Errorf("%s: %s in\n%s", c.name, f, data)
			}
		}
		var health strings.Builder
		if writeHealth(&health, c.s.Problems); !strings.HasSuffix(text.String(), "\n"+health.String()) {
			t.Errorf("%s: status does not end with %q", c.name, health.String())
		}
	}
}

// TestPromisedRoom checks that there is a note about volumes that may outgrow the disks while there
// is still space.
func TestPromisedRoom(t *testing.T) {
	t.Parallel()
	disk := func() *api.Disk { // it takes 45G before writes are refused
		return &api.Disk{State: "ok", RoomBytes: 50 << 30, TakenBytes: 1 << 30}
	}
	v := &api.StatusResponse{Nodes: []*api.Node{{Disks: []*api.Disk{disk(), disk()}}},
		Volumes: []*api.Volume{{SizeBytes: 25 << 30, Replicas: 3}}}
	told := func() string {
		var out strings.Builder
		writePromised(&out, v)
		return out.String()
	}
	if got := told(); got != "" {
		t.Errorf("75G of 90G: %q", got)
	}
	v.Volumes = append(v.Volumes, &api.Volume{SizeBytes: 20 << 30, Replicas: 1})
	if got := told(); !strings.Contains(got, "95G") || !strings.Contains(got, "90G") {
		t.Errorf("95G of 90G: %q", got)
	}
	v.Nodes[0].Disks[1].State = ""
	if got := told(); got != "" {
		t.Errorf("with a disk that is not known: %q", got)
	}
}

// TestWhatTakesRoom checks that the status names all that keeps disks full: snapshots and the trash
// too.
func TestWhatTakesRoom(t *testing.T) {
	t.Parallel()
	used := int64(66 << 20)
	told := func(s *api.StatusResponse) string {
		var out strings.Builder
		writeStatus(&out, s)
		return out.String()
	}
	got := told(&api.StatusResponse{TrashVolumes: 2, TrashBytes: &used,
		Volumes: []*api.Volume{{Name: "db", State: "ready", Snapshots: 3}}})
	if !strings.Contains(got, "3 snapshots") || !strings.Contains(got, "trash: 2 volumes, USED 66M") {
		t.Errorf("%s", got)
	}
	if got := told(&api.StatusResponse{}); strings.Contains(got, "trash") {
		t.Errorf("with an empty trash: %s", got)
	}
}

// TestRoomForNewData checks that the free space is shown as users count it, after replication.
func TestRoomForNewData(t *testing.T) {
	t.Parallel()
	var nodes []*api.Node
	for id := range uint32(3) {
		nodes = append(nodes, &api.Node{Id: id + 1, Alive: true, Answered: true,
			Disks: []*api.Disk{{State: "ok", RoomBytes: 100 << 30, TakenBytes: 20 << 30}}})
	}
	var out strings.Builder
	writeFree(&out, &api.StatusResponse{Nodes: nodes})
	if got := out.String(); got != "room for new data: 210G with 1 replica, or 70G with 3 replicas\n" {
		t.Errorf("%q", got)
	}
	nodes[2].Answered = false
	out.Reset()
	writeFree(&out, &api.StatusResponse{Nodes: nodes})
	if out.Len() > 0 {
		t.Errorf("of a node that does not answer: %q", out.String())
	}
}

// TestDisksAreListed checks that disks are listed with their nodes' reports, or as unknown.
func TestDisksAreListed(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	writeDisks(&out, []*api.Node{{Id: 1, Disks: []*api.Disk{
		{Id: "a", State: "slow", RoomBytes: 100 << 20, TakenBytes: 86 << 20}, {Id: "b", State: "failed", Failed: true},
		{Id: "c"},
	}}})
	lines := strings.Split(out.String(), "\n")
	for i, words := range []string{"FILL", "slow\t86%\t0\t0\t4M", "failed\t-", "unknown\t-", "refused from 90%"} {
		if !strings.Contains(lines[i], words) {
			t.Errorf("%q lacks %q", lines[i], words)
		}
	}
}

// TestRepairsAreListed checks that repairs that are copying data come first, with their progress.
func TestRepairsAreListed(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	writeRepairs(&out, []*api.Repair{
		{Group: 1, Replica: 9, Node: 4, Replaces: 3, ReplacesNode: 3, State: api.RepairOrdered},
		{Group: 2, Replica: 9, Node: 4, Replaces: 3, ReplacesNode: 3, State: api.RepairCopying, FromNode: 1,
			DoneChunks: 10, TotalChunks: 40, Reason: api.RepairBalance,
			Bytes: 1 << 20, TotalBytes: 4 << 20, LeftSeconds: 90},
	})
	lines := strings.Split(out.String(), "\n")
	for _, words := range []string{"group 2 replica 9", "replica 3, node 3: fuller disk", "copying from node 1", "25%", "1M of 4M",
		"1m30s"} {
		if !strings.Contains(lines[1], words) {
			t.Errorf("%q lacks %q", lines[1], words)
		}
	}
}

// A node whose disk is not mounted holds nothing, but the cluster still counts on it.
func TestDrainedNodeWithoutItsDiskIsNotEmpty(t *testing.T) {
	for missing, want := range []string{"up, empty", "up, draining"} {
		var out strings.Builder
		writeNodes(&out, []*api.Node{{Alive: true, Answered: true, Draining: true,
			GivenReplicas: uint32(missing), MissingReplicas: uint32(missing)}})
		if !strings.Contains(out.String(), want) {
			t.Errorf("with %d missing:\n%s", missing, &out)
		}
	}
}
