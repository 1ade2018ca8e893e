package api

import "testing"

// TestFreeForData: each replica is on a different node, so one large node does not make up for
// small ones.
func TestFreeForData(t *testing.T) {
	for _, c := range []struct {
		free     []int64 // by node
		replicas int
		want     int64
	}{
		{[]int64{90}, 1, 90}, {[]int64{90, 90}, 1, 180}, {[]int64{90, 90}, 3, 0}, {nil, 1, 0},
		{[]int64{90, 90, 90}, 3, 90}, {[]int64{900, 90, 90}, 3, 90}, {[]int64{90, 900, 180}, 3, 90},
		{[]int64{90, 90, 90, 90}, 3, 120}, {[]int64{900, 900, 90, 90}, 3, 180}, {[]int64{900, 0, 0}, 1, 900},
	} {
		var nodes []*Node
		for _, f := range c.free {
			nodes = append(nodes, &Node{Alive: true, Answered: true,
				Disks: []*Disk{{RoomBytes: 1000, TakenBytes: 900 - f}, {RoomBytes: 1000, Failed: true}}})
		}
		if got, known := FreeForData(nodes, c.replicas); got != c.want || !known {
			t.Errorf("%v in %d replicas: %d, want %d", c.free, c.replicas, got, c.want)
		}
	}
	if _, known := FreeForData([]*Node{{Alive: true}}, 1); known {
		t.Error("the room of a node that does not answer is known")
	}
}

func TestFreeSpaceOfServers(t *testing.T) {
	up := func(zone string, room int64) *Node {
		return &Node{Zone: zone, Alive: true, Answered: true, Disks: []*Disk{{RoomBytes: room}}}
	}
	down := &Node{Disks: []*Disk{{}}}
	for name, c := range map[string]struct {
		nodes []*Node
		want  int64
	}{
		"one is down":         {[]*Node{up("", 100), up("", 200), down}, 90},
		"one was removed":     {[]*Node{up("a", 100), up("b", 200)}, 90},
		"two are down":        {[]*Node{up("", 100), down, down}, 0},
		"one has three nodes": {[]*Node{up("a", 900), up("a", 900), up("a", 900), up("b", 200), up("c", 300)}, 180},
	} {
		if got := FreeByReplicas(c.nodes, &Volume{Replicas: 3}); len(got) < 2 || got[1] != (Free{3, c.want}) {
			t.Errorf("%s: %v, want %d with 3 replicas", name, got, c.want)
		}
	}
}
