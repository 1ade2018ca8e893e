package control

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
