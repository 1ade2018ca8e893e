//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"
)

// Gateways pass a volume round under load, back and forth. They change their minds before a
// hand-over has ended. No operation fails, and no hand-over takes long.
func TestHandOverUnderLoad(t *testing.T) {
	for _, gateways := range []int{2, 3} {
		t.Run(fmt.Sprint(gateways), func(t *testing.T) {
			o := small(110 + uint64(gateways))
			o.Gateways, o.TwoLoops = gateways, gateways == 3
			script(t, o, func(c *Cluster, l *load) error {
				for i := range 20 {
					c.resume(l)
					if i%4 == 3 {
						_, next := c.owner()
						c.want(next)
						c.runFor(time.Duration(c.World.Rand().Int64N(int64(300 * time.Millisecond))))
					}
					c.runFor(time.Duration(c.World.Rand().Int64N(int64(500 * time.Millisecond))))
					begin := c.World.Now()
					if err := c.takeOver(); err != nil {
						return err
					}
					if took := c.World.Now().Sub(begin); took > 3*time.Second {
						return fmt.Errorf("hand-over %d took %v", i, took)
					}
				}
				if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
					return err
				}
				if l.w.failed > 0 {
					return fmt.Errorf("%d operations failed, although every gateway was alive", l.w.failed)
				}
				return nil
			})
		})
	}
}
