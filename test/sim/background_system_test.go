//go:build system || long

package sim

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/cluster/node"
)

// TestRepairOutrunsWriters: at its least share, a copy is slower than a client that overwrites everything again and
// again, and the log is too short to bridge it.
func TestRepairOutrunsWriters(t *testing.T) {
	o := realistic(3, 72<<20, func(cfg *node.Config) {
		cfg.Pace.CopyPercent, cfg.Pace.LogBytes, cfg.Pace.CheckpointAge = 1, 1<<20, time.Second
	})
	script(t, o, func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 256, true)); err != nil {
			return err
		}
		c.runFor(3 * time.Second)
		s := c.nodes[2]
		s.replace()
		w := c.writeSteadily(l, o.VolumeBytes, 4, 0)
		for began := c.World.Now(); s.node.Status().Counters.CopiesDone == 0 ||
			slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool { return !g.Complete() }); {
			if c.runFor(time.Second); c.World.Now().Sub(began) > time.Minute || c.failure != nil {
				return fmt.Errorf("not repaired after %d copies", s.node.Status().Counters.CopiesDone)
			}
		}
		w.stopped = true
		t.Logf("%d copies for %d groups after %v", s.node.Status().Counters.CopiesDone, len(c.groupsNow()),
			c.since(c.World.Now()))
		return cmp.Or(c.quiesce(l), c.compare(&Report{}))
	})
}

// TestRepairThroughShortViews: a writer makes the senders short of segments, so they close each view before a
// whole batch of chunks has passed the rate limit.
func TestRepairThroughShortViews(t *testing.T) {
	o := realistic(3, 72<<20, func(cfg *node.Config) {
		cfg.Pace.CopyBytes, cfg.Pace.SegmentBytes, cfg.Pace.LogBytes, cfg.Cold = 1<<20, 2<<20, 1<<20, nil
	})
	o.DiskBytes = 128 << 20
	script(t, o, func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 256, true)); err != nil {
			return err
		}
		w, s := c.writeSteadily(l, 256<<10, 64, 25*time.Millisecond), c.nodes[2]
		c.runFor(5 * time.Second)
		s.replace()
		began, n := c.World.Now(), s.node.Status().Counters
		for ; n.CopiesDone < 2; n = s.node.Status().Counters {
			if c.runFor(time.Second); c.World.Now().Sub(began) > 150*time.Second || c.failure != nil {
				return fmt.Errorf("%d copies are complete after %d MiB", n.CopiesDone, n.CopyBytesIn>>20)
			}
		}
		if t.Logf("%d MiB in %v", n.CopyBytesIn>>20, c.World.Now().Sub(began)); n.CopyBytesIn == 0 {
			t.Error("nothing was copied")
		}
		w.stopped = true
		c.runFor(time.Minute)
		return cmp.Or(c.repaired(), c.quiesce(l), c.compare(&Report{}))
	})
}
