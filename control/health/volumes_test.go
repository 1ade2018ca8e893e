package health

import (
	"strings"
	"testing"

	"firn.io/firn/api"
)

func TestSingleCopies(t *testing.T) {
	nodes := []*api.Node{{Id: 1, Alive: true}, {Id: 2, Alive: true}, {Id: 3}}
	volumes := []*api.Volume{{Name: "db", Replicas: 3}, {Name: "vm", Replicas: 1}, {Name: "log", Replicas: 1}}
	if got := singleCopies(volumes, nodes); got != nil {
		t.Errorf("with two nodes: %v", got)
	}
	nodes[2].Alive = true
	if got := singleCopies(volumes, nodes); len(got) != 1 || !api.Healthy(got) ||
		!strings.Contains(got[0].What, "volume vm has 1 replica") || !strings.Contains(got[0].What, "so is 1 more") {
		t.Errorf("%v", got)
	}
	if got := singleCopies(volumes[:1], nodes); got != nil {
		t.Errorf("with three copies: %v", got)
	}
}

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
