package control

import (
	"strings"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/transport/inproc"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

func TestWhichNodesCanStop(t *testing.T) {
	type ids = []block.NodeID
	move := func(c *stopCheck) { c.groups[0].Replicas[2].Leaving, c.groups[0].Replicas[3].Joining = true, true }
	copying := func(c *stopCheck, node uint32) {
		c.copies = map[uint32][]wire.CopyHealth{node: {{Group: 1, Replica: block.ReplicaID(node)}}}
	}
	volumes := []meta.VolumeMeta{{ID: block.VolumeID{1}, Name: "base", Spans: [][]block.GroupID{{1}}},
		{ID: block.VolumeID{2}, Name: "clone", Parent: &meta.ParentMeta{Volume: block.VolumeID{1}}},
		{ID: block.VolumeID{3}, Name: "other"}}
	for name, c := range map[string]struct {
		on, caughtUp, stop ids
		change             func(*stopCheck)
		says               string
	}{
		"one of three":  {on: ids{1, 2, 3}, caughtUp: ids{1, 2, 3}, stop: ids{1, 4}},
		"two of three":  {on: ids{1, 2, 3}, caughtUp: ids{1, 2, 3}, stop: ids{1, 2}, says: "most replicas"},
		"another lags":  {on: ids{1, 2, 3}, caughtUp: ids{1, 2}, stop: ids{1}, says: "on node 3 are down or not"},
		"this one lags": {on: ids{1, 2, 3}, caughtUp: ids{1, 2}, stop: ids{3}},
		"the only one":  {on: ids{1}, caughtUp: ids{1}, stop: ids{1}, says: "base, clone would wait, since the only"},
		"down already":  {on: ids{1}, stop: ids{1}, change: func(c *stopCheck) { c.nodes[0].Alive = false }},
		"another is copied": {on: ids{1, 2, 3}, caughtUp: ids{1, 2, 3}, stop: ids{1}, says: "node 2",
			change: func(c *stopCheck) { copying(c, 2) }},
		"another has a bad link": {on: ids{1, 2, 3}, caughtUp: ids{1, 2, 3}, stop: ids{1}, says: "node 2",
			change: func(c *stopCheck) { c.badLinks = ids{2} }},
		"a new one may vote": {on: ids{1, 2, 3, 4}, caughtUp: ids{1, 2, 3}, stop: ids{1}, change: move, says: "node 4"},
		"a new one is filled": {on: ids{1, 2, 3, 4}, caughtUp: ids{1, 2, 3}, stop: ids{1},
			change: func(c *stopCheck) { move(c); copying(c, 4) }},
		"the others are surplus": {on: ids{1, 2, 3}, caughtUp: ids{1, 2, 3}, stop: ids{1}, says: "base",
			change: func(c *stopCheck) { c.groups[0].Surplus = []block.ReplicaID{2, 3} }},
	} {
		check := stopCheck{spaceOf([]int64{0, 0, 0, 0}, c.on), c.stop, map[block.GroupID]ids{1: c.caughtUp}, nil}
		if c.change != nil {
			c.change(&check)
		}
		if err := check.verdict(volumes); (err == nil) != (c.says == "") ||
			err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: %v, want %q", name, err, c.says)
		}
	}
}

// Node 3 has a lease, answers, and knows its leaders. Only its applied index shows that it lacks writes.
func TestCanStopSeesAReplicaThatLags(t *testing.T) {
	inLab(t, func(l *lab) {
		g := l.startGateway("g")
		canStop := func(id block.NodeID) error { return g.CanStop(g.life, []block.NodeID{id}) }
		l.ok(g.admin.CreateVolume(g.life, &api.CreateVolumeRequest{Name: "v", SizeBytes: labBlocks * labStride}))
		g.write("v", 1)
		second, third := l.startNode(2), l.startNode(3) // node 1 leads all groups
		if err := canStop(1); block.KindOf(err) != block.Busy || !strings.Contains(err.Error(), "only replica") {
			l.Fatalf("with one replica: %v", err)
		}
		l.ok(nil, g.CanRestart(g.life, []block.NodeID{1}))
		l.ok(g.admin.SetVolume(g.life, &api.SetVolumeRequest{Name: "v", Replicas: new(uint32(3))}))
		l.until("all to catch up", func() bool { return canStop(1) == nil })

		l.lagging.Store([2]*inproc.Network{l.first, third}, true)
		l.lagging.Store([2]*inproc.Network{second, third}, true)
		g.write("v", 2)
		if st, err := g.Status(g.life); err != nil || st.DegradedGroups > 0 {
			l.Fatalf("the test proves nothing: %v, %v", st.GetProblems(), err)
		}
		if err := canStop(1); block.KindOf(err) != block.Busy || !strings.Contains(err.Error(), "on node 3") {
			l.Fatalf("while node 3 lags: %v", err)
		}
		if err := g.CanRestart(g.life, []block.NodeID{1}); block.KindOf(err) != block.Busy {
			l.Fatalf("a restart while node 3 lags: %v", err)
		}
		l.ok(nil, canStop(3))
		l.lagging.Clear()
		l.until("node 3 to catch up", func() bool { return canStop(1) == nil })
	})
}
