package raftgroup_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/transport"
	"firn.io/firn/cluster/transport/sim"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
)

// churn replaces members of group 1. It plays the coordinator and the nodes that pursue its orders.
type churn struct {
	*cluster
	birth []byte // the members that the group began with
	order *raftgroup.MemberTask
	home  *process // of the new replica
	used  map[block.ReplicaID]bool
	done  int
	// givenUp counts orders given up and replaced by another one for the same member.
	givenUp int
}

func newChurn(t *testing.T, seed uint64) *churn {
	c := &churn{cluster: newCluster(t, seed, 3, 1, raftgroup.Limits{}),
		used: map[block.ReplicaID]bool{1: true, 2: true, 3: true}}
	conf := raftgroup.NewConf(firstMembers(3))
	c.birth = conf.Append(nil)
	return c
}

// wipe permanently removes the disk of a process.
func (c *churn) wipe(p *process) {
	if !p.loop.Dead() {
		p.crash()
	}
	delete(p.disks, 1)
	delete(p.ids, 1)
	p.start()
}

// decide orders a new replica on p to replace old.
func (c *churn) decide(p *process, old block.ReplicaID) {
	l := c.leader(1)
	if l == nil || c.order != nil {
		return
	}
	conf := l.host.Group(1).Conf()
	id := conf.LastReplica + 1
	if c.used[id] {
		c.t.Fatalf("replica id %d is handed out twice", id)
	}
	c.used[id] = true
	c.order = &raftgroup.MemberTask{Base: conf.Index, Add: []raftgroup.Member{{Replica: id, Node: p.id}},
		Remove: []block.ReplicaID{old}}
	c.home = p
	p.ids[1] = id
	p.disks[1] = newDisk(c.birth)
	p.loop.Post(func() {
		if p.logs[1] == nil { // otherwise the process found the disk when it started
			p.logs[1] = newLog(p, p.disks[1])
			p.open(1)
		}
	})
}

// pursue lets every process that believes it leads take one step.
func (c *churn) pursue() {
	if c.order == nil {
		return
	}
	o := *c.order
	for _, p := range c.procs {
		if p.loop.Dead() {
			continue
		}
		p.loop.Post(func() {
			gr := p.host.Group(1)
			if gr == nil || !gr.Leading() {
				return
			}
			if st := gr.Pursue(o); st == raftgroup.TaskVoid && o.GivenUp &&
				c.order != nil && c.order.Add[0] == o.Add[0] {
				c.order = nil
				c.givenUp++
				c.decide(c.home, o.Remove[0])
			}
		})
	}
	if l := c.leader(1); l != nil && c.order != nil {
		o := *c.order
		conf := l.host.Group(1).Conf()
		votes := slices.ContainsFunc(conf.Members, func(m raftgroup.Member) bool {
			return m.Replica == o.Add[0].Replica && m.Role == raftgroup.Voter
		})
		if _, still := conf.NodeOf(o.Remove[0]); votes && !still {
			c.order = nil
			c.done++
		}
	}
}

// finish pursues the order until it is done.
func (c *churn) finish() {
	c.t.Helper()
	for range 600 {
		if c.pursue(); c.order == nil {
			return
		}
		c.world.RunFor(100 * time.Millisecond)
	}
	for _, p := range c.procs {
		for _, err := range p.failed {
			c.t.Errorf("node %d halted: %v", p.id, err)
		}
		if gr := p.host.Group(1); gr != nil {
			c.t.Logf("node %d: applied %v, committed %d, term %d, leading %v, progress %v, members %+v", p.id,
				gr.Applied(), gr.Committed(), gr.Term(), gr.Leading(), gr.Progress(), gr.Conf())
		}
	}
	c.t.Fatalf("no replacement within a minute: %+v", *c.order)
}

func (c *churn) replace(p *process) {
	c.t.Helper()
	old := p.replica(1)
	c.wipe(p)
	c.elect(1)
	c.decide(p, old)
	c.finish()
}

func TestALostReplicaIsReplacedUnderANewID(t *testing.T) {
	c := newChurn(t, 1)
	for range 40 {
		c.ok(c.propose(c.elect(1), 1, 1))
	}
	for i, p := range c.procs {
		c.replace(p)
		c.ok(c.propose(c.elect(1), 1, 1))
		c.agree(1)
		if conf := c.elect(1).host.Group(1).Conf(); len(conf.Members) != 3 || conf.LastReplica != block.ReplicaID(4+i) {
			t.Fatalf("members %+v", conf)
		}
	}
	for _, p := range c.procs { // all restart from their logs, which include membership changes
		p.crash()
		p.start()
	}
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
	c.checkLogs()
}

func TestANewReplicaIsFilledBelowTheLog(t *testing.T) {
	c := newChurn(t, 2)
	for range 40 {
		c.ok(c.propose(c.elect(1), 1, 1))
	}
	c.agree(1)
	for _, p := range c.procs {
		p.checkpoint(1)
		at := p.disks[1].checkpoint.applied.Index
		p.loop.Post(func() { p.host.Group(1).Truncate(at, nil) })
	}
	c.world.RunFor(time.Second)
	c.replace(c.procs[1])
	if c.procs[1].copies == 0 {
		t.Fatal("it was not filled by a copy")
	}
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
}

func TestAChangeOfMembersDecidedOnOthersIsVoid(t *testing.T) {
	c := newChurn(t, 3)
	l := c.elect(1)
	was := l.host.Group(1).Conf()
	for _, ch := range []raftgroup.Change{
		{Kind: raftgroup.AddLearner, Base: was.Index - 1, Members: []raftgroup.Member{{Replica: 4, Node: 4}}},
		{Kind: raftgroup.AddLearner, Base: was.Index,
			Members: []raftgroup.Member{{Replica: 3, Node: 4}}}, // a reused id
		{Kind: raftgroup.Replace, Base: was.Index, Members: []raftgroup.Member{{Replica: 4, Node: 4}}},
		{Kind: raftgroup.Leave, Base: was.Index},
		{Kind: raftgroup.Shrink, Base: was.Index, Remove: []block.ReplicaID{1, 2, 3}},
		{Kind: raftgroup.Shrink, Base: was.Index - 1, Remove: []block.ReplicaID{2, 3}},
		{Kind: raftgroup.Replace, Base: was.Index, Remove: []block.ReplicaID{1, 2, 3}},
	} {
		status := wire.StatusOK
		l.loop.Post(func() {
			l.host.Group(1).ChangeMembers(ch, func(_ uint64, st wire.Status) { status = st })
		})
		c.world.RunFor(time.Second)
		if now := l.host.Group(1).Conf(); status != wire.StatusInvalid || now.Index != was.Index {
			t.Errorf("%+v: status %v, members %+v", ch, status, now)
		}
	}
	// Two changes based on the same members, in progress at once: only one counts.
	l.loop.Post(func() {
		for id := range 2 {
			l.host.Group(1).ChangeMembers(raftgroup.Change{Kind: raftgroup.AddLearner, Base: was.Index,
				Members: []raftgroup.Member{{Replica: block.ReplicaID(4 + id),
					Node: block.NodeID(4 + id)}}}, func(uint64, wire.Status) {})
		}
	})
	c.world.RunFor(time.Second)
	if now := c.elect(1).host.Group(1).Conf(); len(now.Members) != 4 {
		t.Fatalf("members %+v", now)
	}
	c.agree(1)
}

// A replica is replaced, and then nobody writes. All processes restart, and the disk of another replica
// does not come back. The others must know that the first one is no member any more: its vote would be
// missing.
func TestMembersAreKnownAfterARestart(t *testing.T) {
	c := newChurn(t, 8)
	c.ok(c.propose(c.elect(1), 1, 1))
	c.replace(c.procs[0])
	c.world.RunFor(time.Second)
	lost := c.procs[1]
	old := lost.replica(1)
	for _, p := range c.procs {
		p.crash()
	}
	for _, p := range c.procs {
		if p != lost {
			p.start()
		}
	}
	c.elect(1)
	c.wipe(lost)
	c.decide(lost, old)
	c.finish()
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
}

// A crash cuts a write in two: the log has a membership change, but the hard state does not yet
// show that the previous change is committed. The replica must treat the previous change as
// committed. Otherwise the members from before that change could elect it, although it lacks
// committed entries.
func TestAChangeOfMembersTellsOfTheOneBefore(t *testing.T) {
	c := newChurn(t, 7)
	c.ok(c.propose(c.elect(1), 1, 1))
	l := c.elect(1)
	p, away := c.procs[l.id%3], c.procs[(l.id+1)%3]
	c.replace(away)
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
	p.crash()
	d := p.disks[1]
	var changes []uint64
	for _, e := range d.ents {
		if len(e.Data) > 0 && e.Data[0] == 0xff {
			changes = append(changes, e.Index)
		}
	}
	if len(changes) != 3 { // a learner, a joint change, the end of the joint state
		t.Fatalf("changes of members at %d", changes)
	}
	d.hard.Commit = raftgroup.InitialIndex
	c.net.Isolate(addr(p.id), addr(1), addr(2), addr(3))
	p.start()
	c.until("the replica is open", time.Second, func() bool { return p.opened > 0 })
	if conf := p.host.Group(1).Conf(); conf.Index != changes[1] {
		t.Errorf("it knows the members of %d, changes are at %d", conf.Index, changes)
	}
	c.net.HealAll()
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
}

// Several learners are added and removed in one change, without a joint change. They are applied
// one by one: the Raft library would treat several at once as a joint change, and halt the group.
func TestSeveralLearnersInOneChange(t *testing.T) {
	c := newChurn(t, 6)
	l := c.elect(1)
	change := func(ch raftgroup.Change, members int) {
		t.Helper()
		ch.Base = l.host.Group(1).Conf().Index
		l.loop.Post(func() { l.host.Group(1).ChangeMembers(ch, func(uint64, wire.Status) {}) })
		c.world.RunFor(time.Second)
		c.ok(c.propose(l, 1, 1))
		c.agree(1)
		if now := l.host.Group(1).Conf(); len(now.Members) != members {
			t.Errorf("members %+v", now)
		}
	}
	change(raftgroup.Change{Kind: raftgroup.AddLearner,
		Members: []raftgroup.Member{{Replica: 4, Node: 4}, {Replica: 5, Node: 5}}}, 5)
	change(raftgroup.Change{Kind: raftgroup.DropLearner, Remove: []block.ReplicaID{4, 5}}, 3)
	for _, p := range c.procs {
		for _, err := range p.failed {
			t.Errorf("node %d halted: %v", p.id, err)
		}
	}
}

// giveUp lets every process that believes it leads pursue the order as given up, until it is void.
func (c *churn) giveUp() {
	c.t.Helper()
	o := *c.order
	o.GivenUp = true
	for range 600 {
		void := false
		for _, p := range c.procs {
			if p.loop.Dead() {
				continue
			}
			p.loop.Post(func() {
				if gr := p.host.Group(1); gr != nil && gr.Leading() {
					void = void || gr.Pursue(o) == raftgroup.TaskVoid
				}
			})
		}
		if c.world.RunFor(100 * time.Millisecond); void {
			c.order = nil
			return
		}
	}
	c.t.Fatalf("not given up within a minute: %+v", o)
}

// TestAJoinerThatIsLostIsDropped loses a new replica, either before it is added or while it is a
// learner. A leader with an old copy of the order must not add it again. Another replica takes its
// place.
func TestAJoinerThatIsLostIsDropped(t *testing.T) {
	for _, added := range []bool{false, true} {
		t.Run(fmt.Sprintf("added=%v", added), func(t *testing.T) {
			c := newChurn(t, 4)
			for range 20 {
				c.ok(c.propose(c.elect(1), 1, 1))
			}
			l := c.elect(1)
			p := c.procs[int(l.id)%3] // not the leader
			old := p.replica(1)
			c.wipe(p)
			c.decide(p, old)
			lost := *c.order
			c.wipe(p) // wipe the new replica too, before it has sent anything
			p.crash()
			if added {
				isLearner := func() bool {
					conf := c.elect(1).host.Group(1).Conf()
					_, member := conf.NodeOf(lost.Add[0].Replica)
					return member
				}
				for n := 0; !isLearner(); n++ {
					if n == 100 {
						t.Fatal("the lost one is no learner within 10 s")
					}
					c.pursue()
					c.world.RunFor(100 * time.Millisecond)
				}
			}
			c.giveUp()
			conf := c.elect(1).host.Group(1).Conf()
			if _, member := conf.NodeOf(lost.Add[0].Replica); member || len(conf.Members) != 3 ||
				conf.LastReplica != lost.Add[0].Replica {
				t.Fatalf("members %+v", conf)
			}
			c.order = &lost
			for range 50 {
				c.pursue()
				c.world.RunFor(100 * time.Millisecond)
			}
			if now := c.elect(1).host.Group(1).Conf(); now.Index != conf.Index {
				t.Fatalf("the order as it was changed the members to %+v", now)
			}
			c.order = nil
			p.start()
			c.decide(p, old)
			c.finish()
			c.ok(c.propose(c.elect(1), 1, 1))
			c.agree(1)
		})
	}
}

// TestALearnerThatHoldsNothingDoesNotVote, even in a group with so few entries that it would count
// as nearly caught up.
func TestALearnerThatHoldsNothingDoesNotVote(t *testing.T) {
	c := newChurn(t, 5)
	for range 20 {
		c.ok(c.propose(c.elect(1), 1, 1))
	}
	l := c.elect(1)
	p := c.procs[int(l.id)%3]
	old := p.replica(1)
	c.wipe(p)
	// A new leader does not know how far the lost member was, so the learner's pace is no obstacle.
	l.crash()
	l.start()
	c.ok(c.propose(c.elect(1), 1, 1))
	c.decide(p, old)
	joiner := c.order.Add[0].Replica
	for _, q := range c.procs {
		c.net.Isolate(addr(p.id), addr(q.id))
	}
	role := func() raftgroup.Role {
		for _, m := range c.elect(1).host.Group(1).Conf().Members {
			if m.Replica == joiner {
				return m.Role
			}
		}
		return 0
	}
	for range 50 {
		c.pursue()
		c.world.RunFor(100 * time.Millisecond)
	}
	if r := role(); r != raftgroup.Learner {
		t.Fatalf("it holds nothing and has role %d", r)
	}
	c.net.HealAll()
	c.finish()
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
}

// dispensable reports whether the group can go on without p's disk. No change of its members may be
// under way, and the disks of the others must know who the members are.
func (c *churn) dispensable(p *process, conf raftgroup.Conf) bool {
	for _, q := range c.procs {
		if q != p && (q.loop.Dead() || q.host.Group(1) == nil || q.disks[1].hard.Commit < conf.Index) {
			return false
		}
	}
	return !conf.Joint()
}

// churnChaos wipes and replaces members one at a time under crashes, cuts and loss. It checks that
// nothing acknowledged is lost and that no id is reused.
func churnChaos(t *testing.T, seed uint64, steps int) (done, givenUp int) {
	c := newChurn(t, seed)
	r := c.world.Rand()
	var open []*outcome
	var acked []block.OpSeq
	for range steps {
		p := c.procs[r.IntN(3)]
		switch n := r.IntN(100); {
		case n < 60:
			if l := c.leader(1); l != nil {
				open = append(open, c.propose(l, 1, r.IntN(4)))
			}
		case n < 66 && c.order == nil:
			if l := c.leader(1); l != nil && l != p && c.dispensable(p, l.host.Group(1).Conf()) {
				old := p.replica(1)
				c.wipe(p)
				c.decide(p, old)
			}
		case n < 72:
			if p.loop.Dead() {
				p.start()
			} else {
				p.crash()
			}
		case n < 75:
			c.net.Cut(addr(p.id), addr(c.procs[r.IntN(3)].id))
		case n < 82:
			c.net.HealAll()
		case n < 85:
			c.net.SetFaults(sim.Faults{MinDelay: time.Microsecond,
				MaxDelay: time.Duration(1+r.IntN(20)) * time.Millisecond, LossPerMille: r.IntN(100)})
		case n < 92:
			if l := c.leader(1); l != nil {
				l.loop.Post(func() { l.host.Group(1).SendLeaderAway() })
			}
		case n < 96:
			if gr := p.host.Group(1); gr != nil && !p.loop.Dead() && p.states[1] != nil {
				p.checkpoint(1)
				at := p.disks[1].checkpoint.applied.Index
				p.loop.Post(func() { gr.Truncate(at, nil) })
			}
		case c.order != nil && !c.order.GivenUp:
			// Only a replica that certainly does not vote yet may be lost a second time.
			if l := c.leader(1); l != nil && l != c.home && l.host.Group(1).Conf().Index == c.order.Base {
				c.wipe(c.home)
				c.order.GivenUp = true
			}
		}
		c.world.RunFor(time.Duration(r.IntN(60)) * time.Millisecond)
		c.pursue()
		open = slices.DeleteFunc(open, func(o *outcome) bool {
			if o.ended > 0 && o.status == wire.StatusOK {
				acked = append(acked, o.opSeq)
			}
			return o.ended > 0
		})
	}
	c.net.HealAll()
	c.net.SetFaults(sim.Faults{})
	for _, p := range c.procs {
		if p.loop.Dead() {
			p.start()
		}
	}
	c.finish()
	c.world.RunFor(3 * time.Second)
	c.ok(c.propose(c.elect(1), 1, 1))
	c.agree(1)
	c.checkLogs()
	for _, p := range c.procs {
		for _, err := range p.failed {
			t.Errorf("node %d halted: %v", p.id, err)
		}
		for _, op := range acked {
			if n := countOf(p.states[1].ops, op); n != 1 {
				t.Errorf("node %d applied acknowledged command %d %d times", p.id, op, n)
			}
		}
	}
	return c.done, c.givenUp
}

// TestAnOfferOfAYoungLeaderIsRepeated replays a failure: a host that led before its first tick
// offered a copy to a learner only once.
func TestAnOfferOfAYoungLeaderIsRepeated(t *testing.T) { churnChaos(t, 986, 300) }

func countOf(ops []block.OpSeq, op block.OpSeq) int {
	n := 0
	for _, o := range ops {
		if o == op {
			n++
		}
	}
	return n
}

// Replicas are replaced, and lost, in any order. Long runs found that an offer of a copy must
// be repeated: one that is made before the leader's first tick may be forgotten, and the new
// replica stays empty.
func TestChaosOfReplacements(t *testing.T) {
	seeds, total, dropped := 12, 0, 0
	if testtag.Long {
		seeds = 500
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			done, givenUp := churnChaos(t, uint64(seed)+900, 300)
			total, dropped = total+done, dropped+givenUp
		})
	}
	t.Logf("%d replacements, %d given up", total, dropped)
	if !t.Failed() && total < seeds/2 {
		t.Fatalf("%d replacements by %d seeds prove little", total, seeds)
	}
}

// A restored store orders an id that the group has already assigned, on another node. The order
// must be void, the member with that id must stay, and the next id comes from the group.
func TestAnOrderOfAUsedIDIsVoid(t *testing.T) {
	c := newChurn(t, 11)
	c.ok(c.propose(c.elect(1), 1, 1))
	l := c.elect(1)
	p := c.procs[int(l.id)%3]
	old := p.replica(1)
	before := c.elect(1).host.Group(1).Conf()
	c.wipe(p)
	c.decide(p, old)
	id := c.order.Add[0].Replica
	c.finish()
	conf := c.elect(1).host.Group(1).Conf()
	if len(conf.Birth) != 3 || !slices.Equal(conf.Birth, before.Members) {
		t.Errorf("born with %+v", conf.Birth)
	}
	for _, again := range []raftgroup.Member{
		{Replica: id, Node: p.id + 7}, {Replica: id, Node: p.id, Disk: block.DiskID{1}},
	} {
		for _, base := range []uint64{before.Index, conf.Index} {
			g := c.elect(1).host.Group(1)
			if st := g.Pursue(raftgroup.MemberTask{Base: base, Add: []raftgroup.Member{again},
				Remove: []block.ReplicaID{old}}); st != raftgroup.TaskVoid {
				t.Errorf("an order of %+v decided at %d is in state %d", again, base, st)
			}
		}
	}
	if now := c.elect(1).host.Group(1).Conf(); now.Index != conf.Index {
		t.Errorf("the members are %+v", now)
	}
}

// A leader that is being removed ends the joint change under load, and the member that stays misses the news that
// this is committed. It then needs the vote of that leader, which no longer campaigns itself.
func TestTheLastMemberIsElectedByOneThatHasLeft(t *testing.T) {
	c := newChurn(t, 12)
	c.ok(c.propose(c.elect(1), 1, 1))
	l := c.elect(1)
	stays, other := c.procs[l.id%3], c.procs[(l.id+1)%3]
	other.crash()
	hasBoth := func() bool {
		return len(slices.DeleteFunc(slices.Clone(stays.logs[1].view.ents),
			func(e raftgroup.LogEntry) bool { return len(e.Data) == 0 || e.Data[0] != 0xff })) == 2
	}
	stays.heard = func(block.NodeID, *transport.Message) bool { return !hasBoth() }
	l.loop.Post(func() {
		g := l.host.Group(1)
		g.ChangeMembers(raftgroup.Change{Kind: raftgroup.Shrink, Base: g.Conf().Index,
			Remove: []block.ReplicaID{l.replica(1), other.replica(1)}}, func(uint64, wire.Status) {})
	})
	c.until("the proposal to end the joint change", time.Second, hasBoth)
	c.propose(l, 1, 1)
	c.until("the removal", time.Second, func() bool { return len(l.host.Group(1).Conf().Members) == 1 })
	c.world.RunFor(time.Second)
	stays.heard = nil
	c.until("an election of the last member", 10*time.Second, func() bool { return c.leader(1) == stays })
	c.ok(c.propose(stays, 1, 1))
}

// A read waits for heartbeats while the last other members are removed. A single member sends none.
func TestAReadOutlivesTheOtherMembers(t *testing.T) {
	c := newChurn(t, 13)
	c.ok(c.propose(c.elect(1), 1, 1))
	l := c.elect(1)
	g, confirmed := l.host.Group(1), false
	l.heard = func(_ block.NodeID, m *transport.Message) bool { return m.Type == transport.TypeRaft }
	l.loop.Post(func() {
		g.ReadIndex(func(_ uint64, ok bool) { confirmed = ok })
		g.ChangeMembers(raftgroup.Change{Kind: raftgroup.Shrink, Base: g.Conf().Index,
			Remove: []block.ReplicaID{c.procs[l.id%3].replica(1), c.procs[(l.id+1)%3].replica(1)}},
			func(uint64, wire.Status) {})
	})
	c.until("the removal", time.Second, func() bool { return len(g.Conf().Members) == 1 })
	c.until("the answer to the read", 10*time.Second, func() bool { return confirmed })
}
