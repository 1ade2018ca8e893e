package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	simnet "firn.io/firn/cluster/transport/sim"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// tenant is a volume with a steady load.
type tenant struct {
	c       *Cluster
	client  *cluster.Client
	volume  *gateway.Volume
	bytes   int64
	longest time.Duration
}

const tenantBytes = 32 << 20

// neighbourhood runs fn in a cluster without load, scrubbing or tier.
func neighbourhood(t *testing.T, nodes int, fn func(c *Cluster)) {
	usual := pace
	defer func() { pace = usual }()
	pace.ScrubTime, pace.SegmentBytes, pace.LogBytes = 0, 8<<20, 64<<20
	o := small(91)
	o.Nodes, o.Writers, o.ColdAfter, o.QuietFor, o.DiskBytes = nodes, 0, time.Hour, time.Hour, 1<<30
	script(t, o, func(c *Cluster, _ *load) error {
		fn(c)
		return nil
	})
}

// tenant creates a volume, and attaches it to a gateway.
func (c *Cluster) tenant(t *testing.T, name string, seat int) *tenant {
	v, err := meta.CreateVolume(c.ctx, c.Meta.Client(),
		meta.NewVolume{ID: c.uuid(), Name: name, SizeBytes: tenantBytes})
	c.runFor(2 * time.Second)
	n := &tenant{c: c, client: c.seats[seat].process.client}
	n.client.Loop().Post(func() {
		n.client.StartAttach(c.ctx, v.ID, func(a *cluster.Attachment, failed error) {
			if err = cmp.Or(err, failed); err == nil {
				n.volume = gateway.NewVolume(a.Loop(), a, nil, nil)
			}
		})
	})
	if !c.runUntil(readyLimit, func() bool { return n.volume != nil }) {
		t.Fatalf("attach %s: %v", name, err)
	}
	return n
}

func (c *Cluster) limitDisks(perSecond int64) {
	for _, s := range c.nodes {
		s.disks[0].speed = &diskSpeed{perSecond: perSecond}
	}
}

// load keeps depth requests in flight until it has made count of them. Each pauses before the next.
func (n *tenant) load(read bool, size, depth, count int, pause time.Duration) {
	c, l, data, made := n.c, n.client.Loop(), make([]byte, size), 0
	var next func()
	next = func() {
		if made++; made > count {
			return
		}
		began, off := c.World.Now(), int64(made)*5<<20%tenantBytes
		done := func(err error) {
			if err != nil {
				c.fail(err)
			}
			n.bytes, n.longest = n.bytes+int64(size), max(n.longest, c.World.Now().Sub(began))
			l.After(pause, next)
		}
		if read {
			n.volume.ReadAsync(c.ctx, off, size, func(_ []byte, err error) { done(err) })
		} else {
			n.volume.WriteAsync(c.ctx, data, off, done)
		}
	}
	for range depth {
		l.Post(next)
	}
}

// move reads or writes that many MiB, 32 at a time, and returns the MiB a second.
func (n *tenant) move(read bool, mib int) float64 {
	c, began, want := n.c, n.c.World.Now(), n.bytes+int64(mib)<<20
	n.load(read, 1<<20, 32, mib, 0)
	if !c.runUntil(time.Minute, func() bool { return n.bytes == want }) {
		c.fail(fmt.Errorf("progress: %d bytes are left", want-n.bytes))
	}
	return float64(mib) / c.World.Now().Sub(began).Seconds()
}

func TestASmallWriteBesideABusyNeighbour(t *testing.T) {
	for _, x := range []struct{ replicas, gateway int }{{1, 0}, {1, 1}, {3, 0}, {3, 1}} {
		t.Run(fmt.Sprintf("%+v", x), func(t *testing.T) {
			neighbourhood(t, x.replicas, func(c *Cluster) {
				quiet, busy := c.tenant(t, "quiet", 0), c.tenant(t, "busy", x.gateway)
				c.limitDisks(10 << 20)
				quiet.load(false, block.Size, 1, 1000, 33*time.Millisecond)
				for _, read := range []bool{false, true} {
					quiet.longest = 0
					rate := busy.move(read, 40)
					t.Logf("the neighbour (reads: %v) has %.1f MiB/s; the longest small write takes %v", read, rate,
						quiet.longest)
					if quiet.longest == 0 || quiet.longest > 300*time.Millisecond || rate < 7 {
						t.Error("fairness: want at most 300 ms, and at least 7 MiB/s")
					}
				}
				if b, q := busy.volume.Stats().Crowded, quiet.volume.Stats().Crowded; b < time.Second || q != 0 {
					t.Errorf("held back: the neighbour for %v, the small writes for %v", b, q)
				}
			})
		})
	}
}

func TestSharesDoNotDependOnQueueDepthOrWhoCameFirst(t *testing.T) {
	neighbourhood(t, 1, func(c *Cluster) {
		deep, shallow := c.tenant(t, "deep", 0), c.tenant(t, "shallow", 1)
		c.limitDisks(40 << 20)
		deep.load(false, 1<<20, 32, 1000, 0)
		c.runFor(time.Second)
		shallow.load(false, 256<<10, 12, 4000, 0)
		c.runFor(time.Second)
		deep.bytes, shallow.bytes = 0, 0
		c.runFor(2 * time.Second)
		t.Logf("%d and %d MiB", deep.bytes>>20, shallow.bytes>>20)
		if deep.bytes >= 2*shallow.bytes || shallow.bytes >= 2*deep.bytes {
			t.Error("one volume has twice the other's share")
		}
	})
}

func TestAFastDiskIsKeptBusyAndASlowedOneIsShared(t *testing.T) {
	neighbourhood(t, 1, func(c *Cluster) {
		quiet, busy := c.tenant(t, "quiet", 0), c.tenant(t, "busy", 0)
		c.limitDisks(500 << 20)
		busy.move(false, 32)
		if rate := busy.move(false, 64); rate < 450 {
			t.Errorf("%.0f of 500 MiB/s", rate)
		}
		c.limitDisks(10 << 20)
		quiet.load(false, block.Size, 1, 1000, 33*time.Millisecond)
		busy.load(false, 1<<20, 32, 1000, 0)
		c.runFor(6 * time.Second)
		quiet.longest = 0
		c.runFor(2 * time.Second)
		if lost := busy.client.Counters().Lost; quiet.longest == 0 || quiet.longest > 300*time.Millisecond || lost > 0 {
			t.Errorf("a small write takes %v; %d requests were sent again", quiet.longest, lost)
		}
	})
}

func TestDistanceIsNotTakenForAQueue(t *testing.T) {
	neighbourhood(t, 1, func(c *Cluster) {
		c.Net.SetFaults(simnet.Faults{MinDelay: 75 * time.Millisecond, MaxDelay: 75 * time.Millisecond})
		far := c.tenant(t, "far", 0)
		far.move(true, 128)
		if rate := far.move(true, 64); rate < 140 {
			t.Errorf("%.0f MiB/s with 32 MiB in flight and a round trip of 150 ms", rate)
		}
	})
}

func TestSlowRequestsAreNotSentAgainButLostOnesAre(t *testing.T) {
	neighbourhood(t, 1, func(c *Cluster) {
		n := c.tenant(t, "slow", 0)
		c.limitDisks(300 << 10)
		for _, read := range []bool{false, true} {
			n.longest = 0
			if n.move(read, 1); n.client.Counters().Lost > 0 || n.longest < 3*time.Second {
				t.Fatalf("after a request of %v: %+v", n.longest, n.client.Counters())
			}
		}
		n.load(false, 1<<20, 1, 1, 0)
		c.runFor(time.Second)
		// The node still sends notices for the first write, but never gets the second.
		c.Net.Cut(c.seats[0].name, nodeName(1))
		n.client.Loop().Post(func() { n.volume.ZeroAsync(c.ctx, 0, block.Size, func(error) {}) })
		if c.runFor(1100 * time.Millisecond); n.client.Counters().Lost != 1 {
			t.Errorf("a second after a request was lost: %+v", n.client.Counters())
		}
		c.Net.HealAll()
		c.nodes[0].loop.Pause()
		if c.runFor(1100 * time.Millisecond); n.client.Counters().Lost < 3 {
			t.Errorf("a second after the node fell silent: %+v", n.client.Counters())
		}
	})
}
