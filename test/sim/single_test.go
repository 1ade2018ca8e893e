//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/internal/testtag"
)

// A single replica, as `firn up` starts with, goes through crashes and a full file system. No other
// replica has the data that its disk might lose.
func TestOneReplica(t *testing.T) {
	seeds := 1
	if testtag.Long {
		seeds = 20
	}
	for n := range seeds {
		o := small(uint64(81 + n))
		o.Nodes, o.Writers, o.VolumeBytes, o.Pause, o.DiskBytes = 1, 8, 16<<20, 0, 48<<20
		script(t, o, func(c *Cluster, l *load) error {
			r, s, f := c.World.Rand(), c.nodes[0], &faults{c: c}
			for range 12 {
				c.runFor(time.Duration(r.Int64N(int64(1500 * time.Millisecond))))
				if !s.running() {
					continue
				}
				switch r.IntN(5) {
				case 0:
					s.crash()
				case 1:
					s.crashIn = 1 + r.IntN(8)
				case 2:
					s.crashFlush = true
				case 3:
					s.restart()
				case 4:
					f.fill(s)
				}
			}
			s.crashIn, s.crashFlush = 0, false
			c.runFor(5 * time.Second)
			if err := cmp.Or(c.quiesce(l), c.verify(l.w), c.compare(&Report{})); err != nil {
				return fmt.Errorf("seed %d: %w", o.Seed, err)
			}
			return nil
		})
	}
}
