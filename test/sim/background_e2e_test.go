//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/node"
)

// TestRepairFollowsTheDisks replaces a disk, and measures the copies from their first byte to their last.
func TestRepairFollowsTheDisks(t *testing.T) {
	const volumeBytes = 48 << 20
	for _, k := range []struct {
		name        string
		limit       int64
		percent     int
		clients     float64 // the least that a writer keeps of its rate; 0: there is none
		least, most float64 // MiB/s
	}{
		{name: "idle", least: 180, most: 500},
		{name: "busy", clients: 0.55, least: 20, most: 95},
		{name: "busy, with all of the time", percent: 100, clients: 0.01, least: 95, most: 500},
		{name: "limited", limit: 1 << 20, least: 0.5, most: 3}, // two nodes send, and earn a little between copies
	} {
		t.Run(k.name, func(t *testing.T) {
			o := realistic(3, volumeBytes, func(cfg *node.Config) {
				cfg.Pace.CopyBytes, cfg.Pace.CopyPercent, cfg.Pace.CheckpointAge = k.limit, k.percent, time.Second
			})
			script(t, o, func(c *Cluster, l *load) error {
				if err := cmp.Or(c.quiesce(l), c.writeAll(l, 256, true)); err != nil {
					return err
				}
				c.runFor(3 * time.Second)
				w := &steadyWriter{}
				if k.clients > 0 {
					w = c.writeSteadily(l, volumeBytes, 1, 0)
				}
				c.runFor(time.Second)
				usual, s := float64(w.ended), c.nodes[2]
				s.replace()
				var copying time.Duration
				var beside int
				var st node.Status
				for began := c.World.Now(); st.Counters.CopiesDone < uint64(len(c.groupsNow())); {
					if c.World.Now().Sub(began) > 2*time.Minute || c.failure != nil {
						return fmt.Errorf("the copies do not end\n%s", c.state())
					}
					before, tick := w.ended, time.Duration(1+k.limit>>14)*2*time.Millisecond
					c.runFor(tick)
					st = s.node.Status()
					for _, r := range st.Replicas {
						if r.Copy != nil && r.Copy.Done < r.Copy.Total {
							copying, beside = copying+tick, beside+w.ended-before
							break
						}
					}
				}
				rate := float64(st.Counters.CopyBytesIn>>20) / copying.Seconds()
				kept := float64(beside) / copying.Seconds() / max(1, usual)
				t.Logf("%.1f MiB/s; the writer keeps %.2f of %.0f op/s", rate, kept, usual)
				if rate < k.least || rate > k.most || kept < k.clients {
					t.Errorf("want %v to %v MiB/s, and at least %v for the writer", k.least, k.most, k.clients)
				}
				w.stopped = true
				return cmp.Or(c.repaired(), c.quiesce(l), c.compare(&Report{}))
			})
		})
	}
}
