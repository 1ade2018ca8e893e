//go:build e2e || system || long

package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/wire"
)

// For a long time, everything that a leader sends to the gateway is lost. All other messages
// arrive, so the group has no reason to elect another leader. The leadership must move to a node
// that the gateway can hear.
func TestLeaderThatItsClientDoesNotHear(t *testing.T) {
	o := small(73)
	o.Pause = 50 * time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		most, s := 0, c.nodes[0]
		for _, n := range c.nodes {
			if st := n.node.Status(); st.Leading() > most {
				most, s = st.Leading(), n
			}
		}
		l.w.stall = 0
		gateway, _ := c.owner()
		c.Net.Cut(nodeName(s.id), gateway.name)
		silence := c.silence(l, 15*time.Second)
		st := s.node.Status()
		c.Net.HealAll()
		if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
			return err
		}
		stall := max(l.w.stall, silence)
		t.Logf("longest stall %v; it led %d groups, and %d then", stall, most, st.Leading())
		if stall > stallLimit || most == 0 {
			return fmt.Errorf("stall: %v, at most %v is allowed", stall, stallLimit)
		}
		return nil
	})
}

// A disk that hangs stores nothing of what is written, although its replicas still follow their
// leaders. Its groups therefore lack a replica, and the node must report that when asked for its
// health.
func TestADiskThatHangsIsTold(t *testing.T) {
	script(t, small(74), func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		s := c.leader()
		s.stalled = c.World.Now().Add(10 * time.Second)
		c.runFor(8 * time.Second)
		hung, err := c.following(s)
		c.runFor(5 * time.Second)
		well, err2 := c.following(s)
		if err := cmp.Or(err, err2, c.quiesce(l), c.verify(l.w)); err != nil {
			return err
		}
		if hung > 0 || well == 0 {
			return fmt.Errorf("health: %d replicas were told to follow on a disk that hung, and %d later", hung, well)
		}
		return nil
	})
}

// following returns how many of its replicas a node reports as up to date with their leaders.
func (c *Cluster) following(s *storage) (n int, err error) {
	gateway, _ := c.owner()
	p, over := gateway.process, false
	p.loop.Post(func() {
		p.client.NodeHealth(c.ctx, s.id, func(h wire.NodeHealth, e error) {
			for _, r := range h.Served {
				if r.Follows {
					n++
				}
			}
			err, over = e, true
		})
	})
	if !c.runUntil(5*time.Second, func() bool { return over }) {
		err = fmt.Errorf("health: %s does not say how it is", nodeName(s.id))
	}
	return n, err
}
