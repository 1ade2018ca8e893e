package control

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestVolumesThatCannotFit checks that there is a warning about such volumes before they have
// filled the disks.
func TestVolumesThatCannotFit(t *testing.T) {
	var nodes []*api.Node
	for id := range uint32(3) {
		nodes = append(nodes, &api.Node{Id: id + 1, Alive: true, Answered: true,
			Disks: []*api.Disk{{State: "ok", RoomBytes: 100 << 30, TakenBytes: 90 << 30}}})
	}
	volumes := []*api.Volume{{Name: "fits", SizeBytes: 90 << 30, Replicas: 3},
		{Name: "wide", SizeBytes: 200 << 30, Replicas: 1}}
	if got := fitProblem(volumes, nodes); got != nil {
		t.Errorf("of those that fit: %v", got)
	}
	volumes = append(volumes, &api.Volume{Name: "big", SizeBytes: 100 << 30, Replicas: 3},
		&api.Volume{Name: "huge", SizeBytes: 1 << 40, Replicas: 1})
	got := fitProblem(volumes, nodes)
	if len(got) != 1 || got[0].Severity != api.SeverityWarning ||
		!strings.Contains(got[0].What,
			"volume big cannot fit: it has 100G, and all disks have room for 90G with 3 replicas; nor can 1 more") {
		t.Errorf("%v", got)
	}
	nodes[0].Alive = false
	if got := fitProblem(volumes, nodes); got != nil {
		t.Errorf("while a node is away: %v", got)
	}
	nodes[0].Alive, nodes[0].Disks[0].Failed = true, true
	if got := fitProblem(volumes, nodes); got != nil {
		t.Errorf("while a disk is broken: %v", got)
	}
	nodes[0].Disks[0].Failed, nodes[0].Tier = false, &api.NodeTier{Url: "s3://cold"}
	if got := fitProblem(volumes, nodes); got != nil {
		t.Errorf("with a store for cold data: %v", got)
	}
}

// TestHealthProblems checks that a node's report about its disks becomes problems with remedies.
// They are errors if writes are held up or data are lost.
func TestHealthProblems(t *testing.T) {
	id := block.DiskID{1}
	for _, c := range []struct {
		name     string
		health   wire.NodeHealth
		severity []string
		words    string
	}{
		{"well", wire.NodeHealth{Replicas: 4,
			Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, RoomBytes: 100, TakenBytes: 10}}}, nil, ""},
		{"promised too much", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, RoomBytes: 100,
			Reason: "it may fill 200 MiB, and there is room for 100"}}}, []string{"warning"}, "may fill 200 MiB"},
		{"filling", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFilling, RoomBytes: 100,
			TakenBytes: 76, Reason: "76 % full"}}}, []string{"warning"}, "76 %"},
		{"slow", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskSlow, RoomBytes: 100,
			TakenBytes: 86, Reason: "86 % full"}}}, []string{"warning"}, "86 %"},
		{"full", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFull, RoomBytes: 100,
			TakenBytes: 95, Reason: "95 % full: writes are refused"}}}, []string{"error"}, "refused"},
		{"mended", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, RoomBytes: 100,
			Corrupt: 2}}}, []string{"warning"}, "failed in 2 reads"},
		{"lost", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, RoomBytes: 100, Corrupt: 1,
			Lost: 1}}}, []string{"error"}, "failed in 1 read since the node was started, and 1 range"},
		{"failed", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFailed,
			Reason: "sync: input/output error"}}}, []string{"error"}, "input/output error"},
		{"left out", wire.NodeHealth{Disks: []wire.DiskHealth{{State: wire.DiskFailed,
			Reason: "the disk has format 9"}}}, []string{"error"}, "disk unknown of node 1 has failed: the disk has format 9"},
		{"halted", wire.NodeHealth{Replicas: 3, Halted: 1, HaltedReason: "group 7 replica 1: its log is damaged"},
			[]string{"error"}, "1 of 3 replicas take no part: group 7"},
	} {
		n := &api.Node{Id: 1, Alive: true, Disks: []*api.Disk{{Id: id.String(), CapacityBytes: 200}}}
		takeHealth(n, &c.health)
		problems := append(nodeProblems([]*api.Node{n}, nil), healthProblems(n, &c.health)...)
		var severity []string
		var text strings.Builder
		for _, p := range problems {
			severity = append(severity, p.Severity)
			text.WriteString(p.What + "\n")
			if p.Remedy == "" {
				t.Errorf("%s: %q says not what to do", c.name, p.What)
			}
		}
		if strings.Join(severity, " ") != strings.Join(c.severity, " ") || !strings.Contains(text.String(), c.words) {
			t.Errorf("%s: %v: %s", c.name, severity, text.String())
		}
	}
}
