//go:build e2e || system || long

package sim

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A volume begins with one of three nodes dead (C7). That node returns, or is given up before another one joins.
// Then the volume outlives the loss of a node that it began on.
func TestAVolumeBeginsOnAMajority(t *testing.T) {
	for n := range 2 * moveSeeds() {
		o := small(uint64(151 + n))
		o.Replicas, o.BeginsDegraded = 3, true
		script(t, o, func(c *Cluster, l *load) error {
			c.runFor(3 * time.Second)
			if slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool { return g.Created() }) {
				return errors.New("a group began with all its replicas")
			}
			third := c.nodes[2]
			if n%2 == 1 {
				if err := meta.AbandonNodes(c.ctx, c.Meta.Client(), []block.NodeID{third.id}, false); err != nil {
					return err
				}
				c.runFor(time.Second)
				c.nodes = c.nodes[:2]
				third = c.addNode(4)
			}
			if err := third.up(); err != nil {
				return err
			}
			c.crashes(3)
			if err := cmp.Or(c.repaired(), c.settle(l)); err != nil {
				return fmt.Errorf("with node %d: %w", third.id, err)
			}
			c.victim = c.nodes[0]
			return c.finale(l.w)
		})
	}
}
