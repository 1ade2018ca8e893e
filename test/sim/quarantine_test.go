//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/vfs"
)

// The metadata may list a replica as damaged only after its own disk does. Otherwise the process
// could restart without the metadata, and the replica would open.
func TestQuarantineIsWrittenFirst(t *testing.T) {
	script(t, small(72), func(c *Cluster, l *load) error {
		c.runFor(3 * time.Second)
		s := c.nodes[1]
		if err := s.damage(); err != nil {
			return err
		}
		refused := 0
		s.fs.SetRule(func(call vfs.Call) error {
			if strings.Contains(call.Name, "quarantine") && call.Op == vfs.OpWrite {
				refused++
				return errIO
			}
			return s.diskRule(call)
		})
		if c.runUntil(5*time.Second, c.damaged) || refused == 0 {
			return fmt.Errorf("quarantine: %d writes of the list were refused, and the metadata know of the damage: %v",
				refused, c.damaged())
		}
		s.fs.SetRule(s.diskRule)
		if !c.runUntil(10*time.Second, c.damaged) {
			return fmt.Errorf("damage: none was told\n%s", c.state())
		}
		return cmp.Or(c.repaired(), c.settle(l))
	})
}
