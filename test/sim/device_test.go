//go:build e2e || system || long

package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"
)

// TestDevices runs a tenth of the seeds again, with most disks on raw devices.
func TestDevices(t *testing.T) {
	struck := map[string]int{}
	for n := range max(1, seeds(t)/10) {
		o := options(uint64(n + 3))
		o.Devices = true
		r, err := Run(o)
		if err != nil {
			t.Errorf("%v\nreplay: go test ./test/sim -run TestSeed$ -seed %d -devices -v", err, o.Seed)
		}
		for what, times := range r.Faults {
			struck[what] += times
		}
	}
	t.Log(counted(struck))
}

// No client reads what has rotted, so the scrub has to find it.
func TestRotOnADeviceIsRepaired(t *testing.T) {
	o := small(20)
	o.Devices, o.ColdAfter = true, time.Hour // the data stays on the disks
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		if err := c.settle(l); err != nil {
			return err
		}
		s := c.nodes[0]
		whole := func() bool { _, err := s.node.CheckBlocks(c.chunks()); return err == nil }
		for tries := 0; whole(); tries++ {
			if tries == 100 {
				return errors.New("no live block has rotted")
			}
			s.rotDevice(s.disks[0])
		}
		c.runFor(6 * pace.ScrubTime)
		if h := s.node.Status().Disks[0].Health; !whole() || h.Corrupt == 0 || h.Lost > 0 {
			return fmt.Errorf("after the scrub: %+v", h)
		}
		return c.settle(l)
	})
}
