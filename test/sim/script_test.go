package sim

import (
	"cmp"
	"fmt"
	"os"
	"strconv"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	simnet "firn.io/firn/cluster/transport/sim"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
)

// small returns the options of a small cluster for scripts, with a light load.
func small(seed uint64) Options {
	return Options{Seed: seed, Nodes: 3, VolumeBytes: 8 << 20, Writers: 4, Pause: 10 * time.Millisecond}
}

// script runs a cluster under load. The only faults are those that fn injects.
func script(t *testing.T, o Options, fn func(c *Cluster, l *load) error) {
	t.Helper()
	defer holdEntropy(o.Seed)()
	if *seed != 0 {
		o.Log = os.Stderr
	}
	o.Plain, o.DiskBytes = true, cmp.Or(o.DiskBytes, largeDisk)
	c := newCluster(o)
	l, err := c.boot()
	if err == nil {
		err = fn(c, l)
	}
	if err := cmp.Or(c.failure, l.w.fault, err); err != nil {
		t.Fatalf("seed %d: %v", o.Seed, err)
	}
}

// quiesce stops the load and waits until all operations are answered.
func (c *Cluster) quiesce(l *load) error {
	l.stopped = true
	if !c.runUntil(recoveryLimit, func() bool { return len(l.w.inFlight) == 0 || l.w.fault != nil }) {
		return fmt.Errorf("progress: %d operations have no answer", len(l.w.inFlight))
	}
	return nil
}

// takeOver waits until the other gateway has the volume. The caller has asked or forced the owner
// to give it up.
func (c *Cluster) takeOver() error {
	old, next := c.owner()
	c.want(next)
	if !c.runUntil(recoveryLimit, func() bool { return c.attached() != nil }) {
		return fmt.Errorf("progress: %s does not give way to %s", old.name, next.name)
	}
	return nil
}

// Acknowledged data survives a power failure that destroys everything that was not synced.
func TestPowerCutKeepsWhatWasAcknowledged(t *testing.T) {
	script(t, small(41), func(c *Cluster, l *load) error {
		for range 3 {
			c.resume(l)
			c.runFor(time.Second)
			for _, s := range c.nodes {
				s.kill()
				s.forget()
				s.back(100 * time.Millisecond)
			}
			if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
				return err
			}
		}
		return nil
	})
}

// Data that a leader acknowledged before it was cut off is available without that leader.
func TestAcknowledgedIsOnAMajority(t *testing.T) {
	o := small(42)
	o.Writers, o.Pause = 48, 4*time.Millisecond // most writers wait for groups that are led elsewhere
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(200 * time.Millisecond)
		// The gateway reaches only one node. That node reaches no other, and may believe for a
		// while that it still leads its groups.
		s := c.nodes[0]
		for _, o := range c.nodes[1:] {
			for _, me := range []string{nodeName(s.id), c.seats[0].name} {
				c.Net.Cut(me, nodeName(o.id))
				c.Net.Cut(nodeName(o.id), me)
			}
		}
		c.runFor(300 * time.Millisecond)
		l.w.c.logf("%d operations have ended", l.w.ended)
		c.seats[0].crash(time.Minute)
		s.kill()
		c.Net.HealAll()
		if err := cmp.Or(c.takeOver(), c.quiesce(l)); err != nil {
			return err
		}
		return c.verify(l.w)
	})
}

// Requests of the owner are delivered again after newer ones were answered.
func TestRepeatedRequestsOfTheOwner(t *testing.T) {
	script(t, small(43), func(c *Cluster, l *load) error {
		c.Net.SetFaults(simnet.Faults{RepeatPerMille: 500, RepeatDelay: 4 * time.Second})
		c.runFor(2 * time.Second)
		c.Net.SetFaults(simnet.Faults{})
		if err := c.quiesce(l); err != nil {
			return err
		}
		c.runFor(5 * time.Second)
		if c.Net.Repeated() < 100 {
			return fmt.Errorf("only %d batches came again", c.Net.Repeated())
		}
		return c.verify(l.w)
	})
}

// lateness is long enough that the other gateway can take the volume and write within half of it.
const lateness = 24 * time.Second

// Requests of an old owner arrive after the next owner has written, either again or for the first
// time. The old owner is dead, or was removed by force and does not know it.
func TestLateRequestsOfAnOldOwner(t *testing.T) {
	for _, force := range []bool{false, true} {
		t.Run(fmt.Sprintf("force=%v", force), func(t *testing.T) {
			script(t, small(44), func(c *Cluster, l *load) error {
				// The late opSeqs must lie above the next owner's floor, so that only the epoch stops them.
				c.runFor(2 * time.Second)
				c.Net.SetFaults(simnet.Faults{RepeatPerMille: 500, RepeatDelay: lateness})
				c.runFor(time.Second)
				c.Net.SetFaults(simnet.Faults{})
				before := c.Net.Repeated()
				old := c.seats[0]
				if force {
					old.process.loop.Pause()
					if _, err := meta.ForceOwner(c.ctx, c.Meta.Client(), c.volume.ID, 0); err != nil {
						return err
					}
				} else {
					old.crash(time.Minute)
				}
				if err := c.takeOver(); err != nil {
					return err
				}
				c.runFor(time.Second)
				if force {
					old.process.loop.Resume()
				}
				if err := c.quiesce(l); err != nil {
					return err
				}
				c.runFor(lateness)
				if n := c.Net.Repeated() - before; n < 50 {
					return fmt.Errorf("only %d batches came late", n)
				}
				return c.verify(l.w)
			})
		})
	}
}

// The power fails between a checkpoint and its flush. The disks are so full that every segment is
// reused as soon as possible.
func TestCrashesInCheckpoints(t *testing.T) {
	for _, seed := range []uint64{45, 46, 47} {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) { crashInCheckpoints(t, seed) })
	}
}

func crashInCheckpoints(t *testing.T, seed uint64) {
	o := small(seed)
	o.DiskBytes, o.SlowMerges, o.Writers, o.VolumeBytes, o.Pause = 44<<20, 100, 8, 24<<20, 0
	script(t, o, func(c *Cluster, l *load) error {
		for range 4 {
			c.runFor(2 * time.Second)
			for _, s := range c.nodes {
				s.crashFlush = true
			}
			c.runFor(2 * time.Second)
		}
		for _, s := range c.nodes {
			s.crashFlush = false
		}
		moved := uint64(0)
		for _, s := range c.nodes {
			if s.running() {
				moved += s.node.Status().Counters.Moved
			}
		}
		t.Logf("%d runs of blocks moved", moved)
		if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
			return err
		}
		r := Report{}
		return c.compare(&r)
	})
}

// stallLimit bounds the stall after one fault (C4), and takeoverLimit the one after the death of a
// gateway.
const (
	stallLimit    = 3 * time.Second
	takeoverLimit = 5 * time.Second
)

// A single fault causes a short stall and no replacement of replicas.
func TestStallLimits(t *testing.T) {
	seeds := []uint64{46}
	if testtag.Long {
		seeds = append(seeds, 101, 102, 103)
	}
	for _, x := range []strike{
		{"node killed", stallLimit, 5 * time.Second, func(c *Cluster) func() {
			s := c.leader()
			s.kill()
			s.crashDisk()
			return func() { s.back(0) }
		}, true},
		{"node paused for 60 s", stallLimit, 60 * time.Second, func(c *Cluster) func() {
			l := c.leader().loop
			l.Pause()
			return l.Resume
		}, true},
		{"disk stalled for 5 s", stallLimit, 5 * time.Second, func(c *Cluster) func() {
			c.leader().stalled = c.World.Now().Add(5 * time.Second)
			return func() {}
		}, true},
		{"leader cut off", stallLimit, 10 * time.Second, func(c *Cluster) func() {
			s := c.leader()
			c.isolate(s, true)
			return func() { c.isolate(s, false) }
		}, true},
		{"leader cut off from its followers", stallLimit, 10 * time.Second, func(c *Cluster) func() {
			s := c.leader()
			for _, o := range c.nodes {
				if o != s {
					c.Net.Isolate(nodeName(s.id), nodeName(o.id))
				}
			}
			return c.Net.HealAll
		}, true},
		{"node restarted", stallLimit, 5 * time.Second, func(c *Cluster) func() {
			c.leader().restart()
			return func() {}
		}, false},
		{"metadata away for 20 s", stallLimit, 20 * time.Second, func(c *Cluster) func() {
			c.Meta.SetDown(true)
			return func() { c.Meta.SetDown(false) }
		}, false},
		{"gateway killed", takeoverLimit, 6 * time.Second, func(c *Cluster) func() {
			old, next := c.owner()
			old.crash(time.Minute)
			c.want(next)
			return func() {}
		}, true},
	} {
		t.Run(x.name, func(t *testing.T) {
			for _, seed := range seeds {
				x.run(t, seed)
			}
		})
	}
}

// strike is a fault that the load must survive with a stall of at most limit.
type strike struct {
	name  string
	limit time.Duration
	lasts time.Duration
	begin func(c *Cluster) (end func())
	// felt means that the load must notice the fault, because it has to wait for a new leader.
	felt bool
}

func (x strike) run(t *testing.T, seed uint64) {
	o := small(seed)
	o.Pause = 50 * time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(4 * time.Second) // one node leads all groups by then
		before := c.members()
		l.w.stall = 0
		end := x.begin(c)
		silence := c.silence(l, x.lasts)
		end()
		c.runFor(5 * time.Second)
		if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
			return err
		}
		stall := max(l.w.stall, silence)
		t.Logf("longest stall %v", stall)
		if stall > x.limit {
			return fmt.Errorf("stall: %v, at most %v is allowed", stall, x.limit)
		}
		if x.felt && stall < 2*o.Pause { // memory answers some reads in the meantime
			return fmt.Errorf("stall: %v: the load did not notice, so nothing is shown", stall)
		}
		if err := c.compare(&Report{}); err != nil {
			return err
		}
		for at, r := range c.members() {
			if before[at] != r {
				return fmt.Errorf("rebuild: group %d has replica %d on node %d, and had %d", at.group, r, at.node,
					before[at])
			}
		}
		return nil
	})
}

// silence runs the cluster for the time d, and returns the longest time without any answer. Such a
// time counts even if the operations in flight died with their gateway.
func (c *Cluster) silence(l *load, d time.Duration) (longest time.Duration) {
	last, answers := c.World.Now(), l.w.ended
	c.runUntil(d, func() bool {
		if now := c.World.Now(); l.w.ended != answers {
			answers, longest, last = l.w.ended, max(longest, now.Sub(last)), now
		}
		return false
	})
	return max(longest, c.World.Now().Sub(last))
}

// leader returns the node that leads the group of the first chunk under load.
func (c *Cluster) leader() *storage {
	for _, s := range c.nodes {
		for _, r := range s.node.Status().Replicas {
			if r.Group == c.volume.Spans[0][0] && r.Leading {
				return s
			}
		}
	}
	panic("nobody leads the group of the first chunk")
}

type place struct {
	node  block.NodeID
	group block.GroupID
}

// members returns the replicas that the nodes hold.
func (c *Cluster) members() map[place]block.ReplicaID {
	out := map[place]block.ReplicaID{}
	for _, s := range c.nodes {
		for _, r := range s.node.Status().Replicas {
			out[place{s.id, r.Group}] = r.Replica
		}
	}
	return out
}
