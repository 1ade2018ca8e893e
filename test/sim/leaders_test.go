package sim

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/test/stamp"
)

// leadersScript runs a cluster with one small write or read in flight, and none of the usual load.
func leadersScript(t *testing.T, seed uint64, fn func(*Cluster, *trickle) error) {
	t.Helper()
	o := small(seed)
	o.VolumeBytes, o.Writers, o.ColdAfter, o.QuietFor = 24<<20, 0, time.Hour, time.Hour
	script(t, o, func(c *Cluster, l *load) error {
		k := &trickle{load: l, pause: 20 * time.Millisecond}
		c.attached().loop.Post(k.next)
		if err := fn(c, k); err != nil {
			return fmt.Errorf("%w; the nodes lead %v groups", err, c.leads())
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

type trickle struct {
	*load
	pause time.Duration
	reads bool
	turn  int64
}

func (k *trickle) next() {
	if k.stopped {
		return
	}
	a := k.c.attached()
	again := func(error) { a.loop.After(k.pause, k.next) }
	k.turn++
	chunk, at := k.turn%6, k.turn/6%8
	if k.reads { // past the cache
		op := k.w.begin(a, "read", 0, block.Size)
		a.att.Read(k.c.ctx, block.Chunk(chunk), block.Index(at), 1, func(pieces []payload.Piece, err error) {
			for _, p := range pieces {
				p.Buf.Release()
			}
			k.w.end(op, err)
			again(err)
		})
		return
	}
	p, off := make([]byte, block.Size), chunk*block.ChunkBytes+at*block.Size
	_, answered := k.w.change(a, "write", off/stamp.SectorBytes, block.Size/stamp.SectorBytes, p)
	a.volume.WriteAsync(k.c.ctx, p, off, func(err error) {
		answered(err)
		again(err)
	})
}

// leads returns how many groups each node leads.
func (c *Cluster) leads() (out []int) {
	for _, s := range c.nodes {
		st := s.node.Status()
		out = append(out, st.Leading())
	}
	return out
}

func (c *Cluster) handovers() (n uint64) {
	for _, s := range c.nodes {
		n += s.node.Status().Counters.Handovers
	}
	return n
}

// within is runUntil for conditions that are too costly to check after each event.
func (c *Cluster) within(limit time.Duration, cond func() bool) bool {
	for end := c.World.Now().Add(limit); !cond() && c.World.Now() < end && c.failure == nil; {
		c.runFor(250 * time.Millisecond)
	}
	return cond()
}

// placeNear makes all other nodes far from the gateway, and waits until s leads all groups.
func (c *Cluster) placeNear(s *storage) error {
	for _, o := range c.nodes {
		if o != s {
			c.Net.SetDistance(c.seats[0].name, nodeName(o.id), time.Millisecond)
		}
	}
	if !c.within(8*time.Second, func() bool { return c.leads()[s.id-1] == 6 }) {
		return fmt.Errorf("the leaders do not come to %s", nodeName(s.id))
	}
	return nil
}

// verdicts asks a node what is slow there, as `firn health` does.
func (c *Cluster) verdicts(s *storage) (out []leaders.Verdict) {
	p, over := c.seats[0].process, false
	p.loop.Post(func() {
		p.client.NodeStanding(c.ctx, s.id, func(st leaders.Standing, _ error) { out, over = st.Slow, true })
	})
	c.runUntil(5*time.Second, func() bool { return over })
	return out
}

func TestLeadersOfAVolumeGatherWithoutAStall(t *testing.T) {
	leadersScript(t, 90, func(c *Cluster, k *trickle) error {
		if c.runFor(6 * time.Second); slices.Max(c.leads()) != 6 {
			return fmt.Errorf("no node has all leaders")
		}
		moved := c.handovers()
		if c.runFor(20 * time.Second); c.handovers() != moved {
			return fmt.Errorf("%d more handovers without a cause", c.handovers()-moved)
		}
		// Hand all groups over under a load that leaves no gap.
		from, p, order := c.leader(), c.seats[0].process, leaders.Order{}
		to := from.id%3 + 1
		for _, g := range c.volume.Groups() {
			order.Moves = append(order.Moves, leaders.Move{Group: g, Term: from.termOf(g), To: to})
		}
		k.pause = 0
		for range 12 {
			p.loop.Post(k.next)
		}
		p.loop.After(5*time.Millisecond,
			func() { p.client.NodeLeaders(c.ctx, from.id, order, func(leaders.Report, error) {}) })
		p.loop.After(20*time.Millisecond, func() { k.pause = 20 * time.Millisecond })
		before := p.client.Counters()
		k.w.stall = 0
		c.runFor(time.Second)
		after := p.client.Counters()
		t.Logf("longest write across a handover: %v", k.w.stall)
		if c.leads()[to-1] != 6 || k.w.stall > 10*time.Millisecond ||
			after.Lost+after.Busy+after.Dropped != before.Lost+before.Busy+before.Dropped {
			return fmt.Errorf("longest write %v; counters %+v, then %+v", k.w.stall, before, after)
		}
		return nil
	})
}

func TestLeadersEvenOutAfterRestarts(t *testing.T) {
	leadersScript(t, 91, func(c *Cluster, k *trickle) error {
		k.stop()
		for _, s := range c.nodes {
			s.restart()
			c.runFor(2 * time.Second)
		}
		if !c.within(30*time.Second, func() bool { return slices.Equal(c.leads(), []int{2, 2, 2}) }) {
			return fmt.Errorf("the leaders stay uneven")
		}
		return nil
	})
}

func TestLeadersLeaveWhatIsSlowAndReturn(t *testing.T) {
	for i, symptom := range []leaders.Symptom{leaders.Writes, leaders.Reads, leaders.Lag} {
		t.Run(string(symptom), func(t *testing.T) {
			leadersScript(t, 92+uint64(i), func(c *Cluster, k *trickle) error {
				s := c.nodes[i]
				if err := c.placeNear(s); err != nil {
					return err
				}
				c.runFor(2 * time.Second)
				k.reads = symptom == leaders.Reads
				began, cure := c.World.Now(), s.sicken(symptom)
				if !c.within(15*time.Second, func() bool { return c.leads()[i] == 0 }) {
					return fmt.Errorf("the leaders stay")
				}
				left := c.World.Now().Sub(began)
				if !c.within(30*time.Second-left, func() bool {
					v := c.verdicts(s)
					return len(v) == 1 && v[0].Confirmed && v[0].Symptom == symptom
				}) {
					return fmt.Errorf("the verdicts are %+v", c.verdicts(s))
				}
				named, ended := c.World.Now().Sub(began), k.w.ended
				k.w.stall = 0
				if c.runFor(3 * time.Second); k.w.stall > 10*time.Millisecond || k.w.ended < ended+100 {
					return fmt.Errorf("%d operations beside a slow follower, up to %v long", k.w.ended-ended, k.w.stall)
				}
				cure()
				began = c.World.Now()
				if !c.within(30*time.Second, func() bool { return c.leads()[i] == 6 && c.verdicts(s) == nil }) {
					return fmt.Errorf("the leaders do not return")
				}
				t.Logf("left after %v, named after %v, back after %v", left, named, c.World.Now().Sub(began))
				return nil
			})
		})
	}
}

// sicken makes a disk do 20 operations a second, or pauses the process for 90 of every 100 ms.
func (s *storage) sicken(symptom leaders.Symptom) (cure func()) {
	w, cured := s.c.World, false
	var cycle func()
	cycle = func() {
		if !cured {
			s.loop.Pause()
			w.At(w.Now().Add(90*time.Millisecond), s.loop.Resume)
			w.At(w.Now().Add(100*time.Millisecond), cycle)
		}
	}
	switch symptom {
	case leaders.Writes:
		s.disks[0].slow[loop.DiskWrite] = 50 * time.Millisecond
	case leaders.Reads:
		s.disks[0].slow[loop.DiskRead] = 50 * time.Millisecond
	case leaders.Lag:
		cycle()
	}
	return func() { cured, s.disks[0].slow = true, slowness{} }
}

func TestLeadersStayOnEquallySlowDisks(t *testing.T) {
	leadersScript(t, 95, func(c *Cluster, k *trickle) error {
		c.runFor(6 * time.Second)
		moved := c.handovers()
		for _, s := range c.nodes {
			s.sicken(leaders.Writes)
			s.sicken(leaders.Reads)
		}
		for _, k.reads = range []bool{false, true} {
			if c.within(12*time.Second,
				func() bool { return c.verdicts(c.leader()) != nil || c.handovers() != moved }) {
				return fmt.Errorf("a false alarm: %+v", c.verdicts(c.leader()))
			}
		}
		return nil
	})
}

// The slow disk cannot keep up with this load, so its replicas are filled from the others again and again.
func TestLeadersDoNotWaitForADiskThatFallsBehind(t *testing.T) {
	o := small(96)
	o.Pause, o.ColdAfter = 25*time.Millisecond, time.Hour
	script(t, o, func(c *Cluster, l *load) error {
		rate := func() uint64 {
			before := l.w.ended
			c.runFor(5 * time.Second)
			return l.w.ended - before
		}
		usual := rate()
		s := c.leader()
		s.disks[0].slow[loop.DiskWrite] = 450 * time.Millisecond
		c.runFor(25 * time.Second)
		now, v, copies := rate(), c.verdicts(s), s.node.Status().Counters.Copies
		t.Logf("%d operations, after %d before; %d copies", now, usual, copies)
		if now < usual*8/10 || len(v) != 1 || !v[0].Confirmed || copies == 0 {
			return fmt.Errorf("too few operations or copies, or the wrong verdicts: %+v", v)
		}
		s.disks[0].slow = slowness{}
		return c.settle(l)
	})
}
