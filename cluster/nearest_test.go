package cluster

import (
	"testing"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// Node 2 leads the group that is read.
func TestReadsGoToTheNearestGoodReplica(t *testing.T) {
	type nodes = map[block.NodeID]leaders.Standing
	here := leaders.Standing{Boot: "boot"}
	slow := func(disk byte) []leaders.Verdict {
		return []leaders.Verdict{{Disk: block.DiskID{disk}, Symptom: leaders.Reads}}
	}
	for name, x := range map[string]struct {
		nodes                  nodes
		local                  []block.NodeID
		writes, strict, behind bool
		want                   block.NodeID
	}{
		"all alike":            {want: 2},
		"same machine":         {nodes: nodes{3: here}, want: 3},
		"same process":         {nodes: nodes{1: here, 2: here, 3: here}, local: []block.NodeID{3}, want: 3},
		"slow leader":          {nodes: nodes{2: {Boot: "boot", Slow: slow(2)}}, want: 1},
		"another disk is slow": {nodes: nodes{2: {Slow: slow(9)}}, want: 2},
		"near, but slow":       {nodes: nodes{3: {Boot: "boot", Slow: slow(3)}}, want: 2},
		"near, but behind":     {nodes: nodes{3: here}, behind: true, want: 2},
		"cold data":            {nodes: nodes{3: {Boot: "boot", Fetched: 1}}, want: 2},
		"just written":         {nodes: nodes{3: here}, writes: true, want: 2},
		"strict reads":         {nodes: nodes{3: here}, strict: true, want: 2},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScripted(t, 1<<30)
			s.standings, s.client.cfg.Local, s.client.cfg.StrictReads = x.nodes, x.local, x.strict
			s.script = func(q requested) bool {
				refuses := x.behind && q.node == 3 && q.req.Kind == wire.ReqRead
				if refuses {
					q.reply(wire.Response{Status: wire.StatusNotReady, Leader: 2})
				}
				return refuses
			}
			a := s.attach()
			for range 20 {
				if x.writes {
					s.write(a, 0, 1, 1)
				}
				s.log = nil
				r := s.read(t.Context(), a, 0, 0, 1)
				if s.RunFor(100 * time.Millisecond); !r.ended || r.err != nil {
					t.Fatalf("read: %+v", r.outcome)
				}
			}
			for _, q := range s.log {
				if q.req.Kind == wire.ReqRead && q.node != x.want {
					t.Errorf("node %d is asked, want %d", q.node, x.want)
				}
			}
		})
	}
}
