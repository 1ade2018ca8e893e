package cluster

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"testing"
	"time"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// TestRetriesAreIdentical: whatever happens to the attempts, each carries the same command and
// payload (W3), and only apply ends the operation (W4).
func TestRetriesAreIdentical(t *testing.T) {
	for name, trouble := range map[string]func(s *scripted, a requested){
		"dropped":    func(s *scripted, a requested) { a.reply(wire.Response{Status: wire.StatusDropped}) },
		"busy":       func(s *scripted, a requested) { a.reply(wire.Response{Status: wire.StatusBusy}) },
		"not ready":  func(s *scripted, a requested) { a.reply(wire.Response{Status: wire.StatusNotReady}) },
		"no replica": func(s *scripted, a requested) { a.reply(wire.Response{Status: wire.StatusUnknownGroup}) },
		"stale layout": func(s *scripted, a requested) {
			a.reply(wire.Response{Status: wire.StatusStaleLayout, NewLayout: 2})
		},
		"damaged":        func(s *scripted, a requested) { a.reply(wire.Response{Status: wire.StatusCorrupt}) },
		"unknown leader": func(s *scripted, a requested) { a.reply(wire.Response{Status: wire.StatusNotLeader}) },
		"wrong leader": func(s *scripted, a requested) {
			a.reply(wire.Response{Status: wire.StatusNotLeader, Leader: a.node%3 + 1})
		},
		"silence":       func(s *scripted, a requested) {},
		"cut":           func(s *scripted, a requested) { s.cut(a.node) },
		"beyond window": func(s *scripted, a requested) { response1(a, wire.OutcomeBeyondWindow) },
		"below floor":   func(s *scripted, a requested) { response1(a, wire.OutcomeBelowFloor) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newScripted(t, 1<<30)
			a := s.attach()
			attempts := 0
			s.script = func(q requested) bool {
				if q.req.Kind != wire.ReqPropose {
					return false
				}
				if attempts++; attempts > 5 {
					return false
				}
				trouble(s, q)
				return true
			}
			began, before := s.Now(), s.client.Counters()
			o := s.write(a, 3, 5, 0xab)
			s.until("write", func() bool { return o.ended })
			if o.err != nil {
				t.Fatal(o.err)
			}
			after := s.client.Counters()
			ops := s.contentOps()
			if len(ops) < 6 {
				t.Errorf("%d attempts", len(ops))
			}
			if n := after.CommandRetries - before.CommandRetries; int(n) != len(ops)-1 {
				t.Errorf("%d retries were counted after %d attempts", n, len(ops))
			}
			if count := troubleCounters[name]; count != nil && count(after)-count(before) < 5 {
				t.Errorf("%+v, before %+v", after, before)
			}
			for _, op := range ops {
				if !bytes.Equal(op.bytes, ops[0].bytes) ||
					!bytes.Equal(op.data, bytes.Repeat([]byte{0xab}, block.Size)) {
					t.Errorf("attempts differ: %+v and %+v", op.req.Command, ops[0].req.Command)
				}
			}
			if took := s.Now().Sub(began); took > 8*time.Second {
				t.Errorf("took %v", took)
			}
			if len(s.client.calls) != 0 || s.client.first != nil {
				t.Error("calls are left")
			}
		})
	}
}

// troubleCounters maps each case of TestRetriesAreIdentical to the counter that it must raise.
var troubleCounters = map[string]func(Counters) uint64{
	"dropped":        func(c Counters) uint64 { return c.Dropped },
	"busy":           func(c Counters) uint64 { return c.Busy },
	"not ready":      func(c Counters) uint64 { return c.NotReady },
	"no replica":     func(c Counters) uint64 { return c.NotReady },
	"stale layout":   func(c Counters) uint64 { return c.StaleLayouts },
	"damaged":        func(c Counters) uint64 { return c.Corrupt },
	"unknown leader": func(c Counters) uint64 { return c.Redirects },
	"wrong leader":   func(c Counters) uint64 { return c.Redirects },
	"silence":        func(c Counters) uint64 { return c.Lost },
	"cut":            func(c Counters) uint64 { return c.Lost },
}

// TestWriteChangedInMemory: if the bytes do not match their checksums before they are sent, retries
// cannot help.
func TestWriteChangedInMemory(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.script = func(q requested) bool {
		if q.req.Kind != wire.ReqPropose || block.FirstBadCRC(q.req.Command.CRCs, q.data) < 0 {
			return false
		}
		q.reply(wire.Response{Status: wire.StatusCorrupt})
		return true
	}
	o := &outcome{}
	s.loop.Post(func() {
		p, crcs := blockOf(1)
		crcs[0]++
		a.Write(t.Context(), 0, 0, p, crcs, o.done)
	})
	s.until("write", func() bool { return o.ended })
	if !errors.Is(o.err, block.Corrupt) {
		t.Errorf("%v", o.err)
	}
	o = s.write(a, 0, 0, 2)
	s.until("the next write", func() bool { return o.ended })
	if o.err != nil {
		t.Error(o.err)
	}
}

func response1(a requested, o wire.Outcome) {
	a.reply(wire.Response{Status: wire.StatusOK, Result: wire.ApplyResult{Outcome: o}})
}

// TestLeaderFailsOver: when the leader falls silent, everything in flight goes to the new leader
// within the stall limit.
func TestLeaderFailsOver(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	var outs []*outcome
	for i := range 64 {
		outs = append(outs, s.write(a, block.Chunk(i%8), block.Index(i), byte(i)))
	}
	dead := s.groups[1].leader
	s.RunFor(100 * time.Microsecond)
	s.silent[dead] = true
	began := s.Now()
	s.At(s.Now().Add(700*time.Millisecond), func() {
		for _, g := range s.groups {
			if g.leader == dead {
				g.leader = dead%3 + 1
			}
		}
	})
	s.until("writes", func() bool {
		for _, o := range outs {
			if !o.ended {
				return false
			}
		}
		return true
	})
	if stall := s.Now().Sub(began); stall > 3*time.Second {
		t.Errorf("stall of %v", stall)
	}
	for _, o := range outs {
		if o.err != nil {
			t.Error(o.err)
		}
	}
	// The dead node gets no more requests while others answer.
	before := len(s.log)
	for i := range 20 {
		o := s.write(a, 0, block.Index(i), 1)
		s.until("write", func() bool { return o.ended })
	}
	for _, q := range s.log[before:] {
		if q.node == dead {
			t.Error("the dead node was asked again")
		}
	}
}

// TestNodesThatNameOneAnother: nodes that name each other as the leader are not asked in circles.
func TestNodesThatNameOneAnother(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	attempts := 0
	s.script = func(q requested) bool {
		attempts++
		q.reply(wire.Response{Status: wire.StatusNotLeader, Leader: q.node%3 + 1})
		return true
	}
	var outs []*outcome
	for i := range 20 {
		outs = append(outs, s.write(a, 0, block.Index(i), 1))
	}
	s.RunFor(time.Second)
	if attempts > 1500 { // 3 nodes, 20 writes, 20 ticks, and the first round
		t.Errorf("%d attempts in a second", attempts)
	}
	s.script = nil
	s.until("writes", func() bool {
		for _, o := range outs {
			if !o.ended {
				return false
			}
		}
		return true
	})
}

// TestNoMajorityForLong: while a group has no leader, its nodes are not flooded with a write, but
// the write reaches a new leader soon.
func TestNoMajorityForLong(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	attempts := 0
	s.script = func(q requested) bool {
		attempts++
		q.reply(wire.Response{Status: wire.StatusNotLeader})
		return true
	}
	o := s.write(a, 0, 0, 1)
	s.RunFor(5 * time.Second)
	attempts = 0
	s.RunFor(10 * time.Second)
	if attempts > 70 { // 3 nodes, twice a second
		t.Errorf("%d attempts in 10 s", attempts)
	}
	s.script = nil
	s.RunFor(600 * time.Millisecond)
	if !o.ended || o.err != nil {
		t.Errorf("%+v", o)
	}
}

// TestRefusals: a refusal by apply ends the operation with the matching kind.
func TestRefusals(t *testing.T) {
	for o, kind := range map[wire.Outcome]block.Kind{
		wire.OutcomeOutOfRange: block.OutOfRange, wire.OutcomeReadOnly: block.ReadOnly,
		wire.OutcomeInvalid: block.Internal,
	} {
		s := newScripted(t, 1<<30)
		a := s.attach()
		s.script = func(q requested) bool {
			response1(q, o)
			return true
		}
		got := s.write(a, 0, 0, 1)
		s.until("write", func() bool { return got.ended })
		if !errors.Is(got.err, kind) {
			t.Errorf("outcome %d: %v, want kind %q", o, got.err, kind)
		}
		s.script = nil
		got = s.write(a, 0, 0, 1)
		s.until("write", func() bool { return got.ended })
		ops := s.contentOps()
		if last := ops[len(ops)-1].req.Command; got.err != nil || last.OpSeq != 2 || last.Floor != 2 {
			t.Errorf("after outcome %d: %v, opSeq %d floor %d", o, got.err, last.OpSeq, last.Floor)
		}
	}
}

// TestOldGeneration: a write that a group refuses because a snapshot was taken is sent again with
// the next generation and a new number. Its client sees no error.
func TestOldGeneration(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.script = func(q requested) bool {
		if q.req.Command.Generation > 1 {
			return false
		}
		response1(q, wire.OutcomeOldGeneration)
		return true
	}
	got := s.write(a, 0, 0, 1)
	s.until("write", func() bool { return got.ended })
	ops := s.contentOps()
	last := ops[len(ops)-1].req.Command
	if got.err != nil || last.Generation != 2 || last.OpSeq != 2 || last.Floor != 2 {
		t.Errorf("%v, generation %d, opSeq %d, floor %d", got.err, last.Generation, last.OpSeq, last.Floor)
	}
}

// TestNoSpace: lack of room ends a write that cannot have been proposed. If the write may have been
// proposed, apply decides with a command that needs no room: either the write has taken effect, or
// it never will.
func TestNoSpace(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	s.script = func(q requested) bool {
		q.reply(wire.Response{Status: wire.StatusNoSpace})
		return true
	}
	o := s.write(a, 0, 0, 1)
	s.until("write", func() bool { return o.ended })
	if !errors.Is(o.err, block.NoSpace) {
		t.Fatal(o.err)
	}
	for remembered, want := range map[wire.Outcome]error{wire.OutcomeApplied: nil,
		wire.OutcomeOutOfRange: block.NoSpace} {
		var write *wire.Command
		s.script = func(q requested) bool {
			switch c := q.req.Command; {
			case write == nil:
				write = &c
				q.reply(wire.Response{Status: wire.StatusDropped})
			case len(q.data) > 0:
				q.reply(wire.Response{Status: wire.StatusNoSpace})
			default:
				if c.OpSeq != write.OpSeq || c.Floor != write.Floor ||
					block.Offset(c.Chunk, c.Block) < block.MaxVolumeBytes {
					t.Errorf("%+v", c)
				}
				response1(q, remembered)
			}
			return true
		}
		o = s.write(a, 0, 0, 1)
		s.until("write", func() bool { return o.ended })
		if !errors.Is(o.err, want) {
			t.Errorf("outcome %d: %v", remembered, o.err)
		}
	}
}

// TestOneReplicaThatTakesNothing: the only replica refuses every command. It must be asked once per
// tick, and not again as soon as it has answered.
func TestOneReplicaThatTakesNothing(t *testing.T) {
	for _, st := range []wire.Status{wire.StatusBusy, wire.StatusDropped, wire.StatusStaleLayout} {
		s := newScripted(t, 1<<30)
		a := s.attach()
		g := a.stream(0).group
		g.replicas, g.leader = []block.NodeID{g.leader}, 0
		attempts := 0
		s.script = func(q requested) bool {
			attempts++
			q.reply(wire.Response{Status: st})
			return true
		}
		o := s.write(a, 0, 0, 1)
		s.RunFor(time.Second)
		if attempts > 25 {
			t.Errorf("status %d: %d attempts in a second", st, attempts)
		}
		s.script = nil
		s.until("write", func() bool { return o.ended })
		if o.err != nil {
			t.Errorf("status %d: %v", st, o.err)
		}
	}
}

// TestGivenUpWrites: a write that nobody waits for any more frees its buffer, even without a leader
// or room in the window. It ends when apply has decided (W4).
func TestGivenUpWrites(t *testing.T) {
	s := newScripted(t, 1<<30)
	a := s.attach()
	a.writes.size = maxWindow
	proposed := false
	s.script = func(q requested) bool {
		if proposed {
			q.reply(wire.Response{Status: wire.StatusNotLeader})
		}
		proposed = true
		return true
	}
	caller, leave := context.WithCancel(t.Context())
	defer leave()
	var outs []*outcome
	for i := range wire.OpWindow + 100 {
		outs = append(outs, s.writeFor(caller, a, block.Chunk(i/1000)*testGroups, block.Index(i%1000), 1))
	}
	s.RunFor(100 * time.Millisecond)
	leave()
	s.RunFor(100 * time.Millisecond)
	st, kept := a.stream(0), 0
	for op := st.head; op != nil; op = op.next {
		if op.buf != nil {
			kept++
		}
	}
	for _, op := range st.waiting {
		if op.buf != nil {
			kept++
		}
	}
	if len(st.waiting) != 100 || kept > 0 {
		t.Errorf("%d writes wait for room, %d have their bytes", len(st.waiting), kept)
	}
	s.script = func(q requested) bool {
		if len(q.data) > 0 {
			t.Errorf("%+v was sent", q.req.Command)
		}
		response1(q, wire.OutcomeOutOfRange)
		return true
	}
	for i, o := range outs {
		s.until("a write", func() bool { return o.ended })
		if !errors.Is(o.err, block.Canceled) {
			t.Fatalf("write %d: %v", i, o.err)
		}
	}
}

// TestWindow: while the first operation is unanswered, the 4096th after it waits. Answers out of
// order raise the floor only as far as all lower operations are answered.
func TestWindow(t *testing.T) {
	s := newScripted(t, 1<<40)
	a := s.attach()
	a.writes.size = maxWindow
	var held requested
	highest := block.OpSeq(0)
	s.script = func(q requested) bool {
		c := &q.req.Command
		highest = max(highest, c.OpSeq)
		if c.OpSeq >= c.Floor+wire.OpWindow {
			t.Errorf("opSeq %d at floor %d", c.OpSeq, c.Floor)
		}
		if c.OpSeq == 1 {
			held = q
			return true
		}
		return false
	}
	ended := 0
	const total = wire.OpWindow + 500
	s.loop.Post(func() {
		for i := range total {
			p, crcs := blockOf(1)
			a.Write(t.Context(), block.Chunk(i/1000*testGroups), block.Index(i%1000), p, crcs, func(err error) {
				if err != nil {
					t.Error(err)
				}
				ended++
			})
		}
	})
	// The held call is lost after a while and resent, and the new attempt is held too.
	s.until("a full window", func() bool { return ended == wire.OpWindow-1 })
	s.RunFor(5 * time.Second)
	if highest != wire.OpWindow || ended != wire.OpWindow-1 {
		t.Errorf("highest opSeq %d, %d ended", highest, ended)
	}
	s.script = nil
	held.reply(wire.Response{Status: wire.StatusOK, Result: wire.ApplyResult{Outcome: wire.OutcomeApplied}})
	s.until("the rest", func() bool { return ended == total })
	st := a.stream(0)
	if st.floor != total+1 || st.next != total+1 || st.head != nil || st.ended != [wire.OpWindow / 64]uint64{} {
		t.Errorf("floor %d, next %d", st.floor, st.next)
	}
}

// TestFloorNeverPassesAnUnansweredOp answers operations in random order.
func TestFloorNeverPassesAnUnansweredOp(t *testing.T) {
	for seed := range uint64(30) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		s := newScripted(t, 1<<40)
		a := s.attach()
		var open []requested
		s.script = func(q requested) bool {
			open = append(open, q)
			return true
		}
		sent := 0
		for range 400 {
			if rnd.IntN(2) == 0 {
				sent++
				s.write(a, 0, block.Index(sent%1000), 1)
			}
			s.RunFor(time.Millisecond)
			if len(open) > 0 && rnd.IntN(3) > 0 {
				i := rnd.IntN(len(open))
				q := open[i]
				open = append(open[:i], open[i+1:]...)
				response1(q, wire.OutcomeApplied)
				s.RunFor(time.Millisecond)
			}
			floor := a.stream(0).floor
			for _, q := range open {
				if q.req.Command.OpSeq < floor {
					t.Fatalf("seed %d: floor %d passed opSeq %d", seed, floor, q.req.Command.OpSeq)
				}
			}
			if len(open) == 0 && floor != block.OpSeq(sent+1) {
				t.Fatalf("seed %d: floor %d after %d operations", seed, floor, sent)
			}
		}
	}
}

// TestMarkReachesEachGroupOnce, whatever chunks the mark covers.
func TestMarkReachesEachGroupOnce(t *testing.T) {
	const size = 2<<40 + 3*block.ChunkBytes
	for _, c := range []struct {
		from, to block.Chunk
		groups   int
	}{{0, 1, 1}, {1, 3, 2}, {0, 400000, testGroups}, {block.ChunksPerSpan - 1, block.ChunksPerSpan + 1, 2},
		{0, 2*block.ChunksPerSpan + 3, testGroups}} {
		s := newScripted(t, size)
		a := s.attach()
		o := &outcome{}
		s.loop.Post(func() { a.Mark(c.from, c.to, o.done) })
		s.until("mark", func() bool { return o.ended })
		seen := map[block.GroupID]bool{}
		for _, q := range s.contentOps() {
			if cmd := q.req.Command; cmd.Type != wire.CmdMark || cmd.Chunk != c.from || cmd.ToChunk != c.to {
				t.Errorf("%+v", cmd)
			}
			if q.node == s.groups[q.req.Group].leader {
				if seen[q.req.Group] {
					t.Errorf("group %d was told twice", q.req.Group)
				}
				seen[q.req.Group] = true
			}
		}
		if o.err != nil || len(seen) != c.groups {
			t.Errorf("mark of %d to %d: %v, %d groups, want %d", c.from, c.to, o.err, len(seen), c.groups)
		}
	}
}

// TestBeyondTheEnd: I/O beyond the end is refused before anything is sent, and its buffers are
// released.
func TestBeyondTheEnd(t *testing.T) {
	s := newScripted(t, 10<<20)
	a := s.attach()
	before := len(s.log)
	outs := []*outcome{s.write(a, 2, 512, 1), s.write(a, 9, 0, 1), {}, {}}
	s.loop.Post(func() {
		a.Zero(2, 511, 2, outs[2].done)
		a.Mark(0, 4, outs[3].done)
	})
	s.RunFor(time.Second)
	for i, o := range outs {
		if !errors.Is(o.err, block.OutOfRange) {
			t.Errorf("%d: %v", i, o.err)
		}
	}
	if len(s.log) != before {
		t.Error("something was sent")
	}
}
