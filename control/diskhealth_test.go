package control

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/block"
)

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
			Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, FreeBytes: 100, TakenBytes: 10}}}, nil, ""},
		{"promised too much", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, FreeBytes: 100,
			Reason: "it may fill 200 MiB, and there is room for 100"}}}, []string{"warning"}, "may fill 200 MiB"},
		{"filling", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFilling, FreeBytes: 100,
			TakenBytes: 76, Reason: "76 % full"}}}, []string{"warning"}, "76 %"},
		{"slow", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskSlow, FreeBytes: 100,
			TakenBytes: 86, Reason: "86 % full"}}}, []string{"warning"}, "86 %"},
		{"full", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFull, FreeBytes: 100,
			TakenBytes: 95, Reason: "95 % full: writes are refused"}}}, []string{"error"}, "refused"},
		{"mended", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, FreeBytes: 100,
			Corrupt: 2}}}, []string{"warning"}, "failed in 2 reads"},
		{"lost", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskOK, FreeBytes: 100, Corrupt: 1,
			Lost: 1}}}, []string{"error"}, "failed in 1 read since the node was started, and 1 range"},
		{"failed", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFailed,
			Reason: "sync: input/output error"}}}, []string{"error"}, "input/output error"},
		{"failed before", wire.NodeHealth{Disks: []wire.DiskHealth{{Disk: id, State: wire.DiskFailed,
			Reason: "disk " + id.String() + " failed before: disk " + id.String() + " failed: worn"}}},
			[]string{"error"}, "of node 1 has failed: worn"},
		{"left out", wire.NodeHealth{Disks: []wire.DiskHealth{{State: wire.DiskFailed,
			Reason: "the disk has format 9"}}}, []string{"error"}, "disk unknown of node 1 has failed: the disk has format 9"},
		{"missing", wire.NodeHealth{Given: 6, Missing: 6}, []string{"error"},
			"6 of 6 replicas that belong on this node are not on its disks"},
		{"halted", wire.NodeHealth{Replicas: 3, Halted: 1, HaltedReason: "group 7 replica 1: its log is damaged"},
			[]string{"error"}, "1 of 3 replicas take no part: group 7"},
	} {
		n := &api.Node{Id: 1, Alive: true, Disks: []*api.Disk{{Id: id.String(), CapacityBytes: 200}}}
		takeHealth(n, &c.health)
		problems := problemsOf(health.Cluster{Nodes: []*api.Node{n},
			Reports: []health.NodeReport{{Node: n, Leased: true, Health: &c.health}}})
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

// TestUsage checks that the usage of a volume is shown only if the leaders of all its groups have
// reported it.
func TestUsage(t *testing.T) {
	id := block.VolumeID{7}
	w := nodeReports{served: health.NewReplicas(), copies: map[uint32][]wire.CopyHealth{},
		used: map[block.VolumeID]int64{}, led: map[block.GroupID]bool{}}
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
