package cluster

import (
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// readers returns the nodes that were asked to read, in order.
func (s *scripted) readers() (nodes []block.NodeID) {
	for _, a := range s.log {
		if a.req.Kind == wire.ReqRead {
			nodes = append(nodes, a.node)
		}
	}
	return nodes
}

// If a node cannot read the object store, the query moves on to another node. If no node can, the
// query waits until one of them can.
func TestTroubledNodesAreLeft(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	var well block.NodeID // the only one that reaches the object store
	var waiting []requested
	var late time.Duration
	s.script = func(q requested) bool {
		if q.req.Kind != wire.ReqRead || q.node == well {
			return false
		}
		waiting = append(waiting, q)
		since := s.loop.Now()
		var word func()
		word = func() {
			r := wire.Response{Status: wire.StatusCold}
			if s.loop.Now().Sub(since) >= late {
				r.Text, late = "the store is away", 0
			}
			q.reply(r)
			s.loop.After(400*time.Millisecond, word)
		}
		word()
		return true
	}
	leader := s.groups[a.stream(0).group.id].leader
	well = leader%3 + 1
	o := s.read(t.Context(), a, 0, 0, 1)
	s.until("the read", func() bool { return o.ended })
	s.RunFor(10 * time.Second) // so long that the leader must confirm the epoch again
	s.log = nil
	o = s.read(t.Context(), a, 0, 0, 1)
	s.until("the read", func() bool { return o.ended })
	if n := s.readers(); o.err != nil || n[0] != leader || n[len(n)-1] != well || len(n) > 3 {
		t.Errorf("%v; asked were %v, the leader is %d, and %d reaches the store", o.err, n, leader, well)
	}

	s.RunFor(10 * time.Second)
	late, s.log = 5*time.Second, nil // the trouble is noticed late, when the leader's check of the epoch is too old
	o = s.read(t.Context(), a, 0, 0, 1)
	s.until("the read", func() bool { return o.ended })
	if n := s.readers(); o.err != nil || n[len(n)-1] != well || len(n) > 4 {
		t.Errorf("%v; asked were %v, the leader is %d, and %d reaches the store", o.err, n, leader, well)
	}

	late, well, waiting, s.log = 0, 0, nil, nil
	o = s.read(t.Context(), a, 0, 0, 1)
	s.RunFor(10 * time.Second)
	if n := slices.Sorted(slices.Values(s.readers())); !slices.Equal(n, []block.NodeID{1, 2, 3}) || o.ended {
		t.Errorf("asked were %v; ended: %v, %v", n, o.ended, o.err)
	}
	s.script = nil
	s.peace(waiting[len(waiting)-1])
	s.until("the read", func() bool { return o.ended })
	if o.err != nil {
		t.Error(o.err)
	}
}

// If a leader reports data as lost, the read fails, and no other node is asked.
func TestLostBlocks(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.script = func(q requested) bool {
		if q.req.Kind == wire.ReqRead {
			q.reply(wire.Response{Status: wire.StatusLost, Text: "they are lost"})
		}
		return q.req.Kind == wire.ReqRead
	}
	o := s.read(t.Context(), a, 0, 0, 1)
	s.until("the read", func() bool { return o.ended })
	if o.err == nil || block.KindOf(o.err) != block.Corrupt ||
		!strings.Contains(o.err.Error(), "they are lost") || len(s.readers()) != 1 {
		t.Errorf("%v after %d questions", o.err, len(s.readers()))
	}
}
