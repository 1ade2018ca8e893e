package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
)

// cutGateway drops what a gateway sends to the nodes, what it receives from them, or both.
func (c *Cluster) cutGateway(s *seat, mute, deaf bool) {
	for _, n := range c.nodes {
		if mute {
			c.Net.Cut(s.name, nodeName(n.id))
		}
		if deaf {
			c.Net.Cut(nodeName(n.id), s.name)
		}
	}
}

func TestCutOffGatewayLetsGo(t *testing.T) {
	for name, fault := range map[string]func(*Cluster, *seat){
		"from all": func(c *Cluster, s *seat) { c.cutGateway(s, true, true); s.process.meta.SetCut(true) },
		"mute":     func(c *Cluster, s *seat) { c.cutGateway(s, true, false) },
		"deaf":     func(c *Cluster, s *seat) { c.cutGateway(s, false, true) },
	} {
		t.Run(name, func(t *testing.T) {
			o := small(141)
			o.Pause = 100 * time.Millisecond
			script(t, o, func(c *Cluster, l *load) error {
				c.runFor(time.Second)
				s, _ := c.owner()
				client, store, began := s.process.client, c.Meta.Client(), c.World.Now()
				fault(c, s)
				if !c.runUntil(10*time.Second, func() bool {
					owner, _ := store.Get(c.ctx, meta.OwnerKey(c.volume.ID))
					return client.CutOffFrom(c.volume.ID) && !owner.Exists()
				}) {
					return fmt.Errorf("progress: the gateway keeps its volume; cut off: %v", client.CutOff())
				}
				t.Logf("free after %v", c.World.Now().Sub(began))
				if c.runUntil(15*time.Second, func() bool { return !client.CutOff() }) {
					return fmt.Errorf("the gateway invites clients while the fault lasts")
				}
				c.Net.HealAll()
				s.process.meta.SetCut(false)
				if !c.runUntil(5*time.Second, func() bool { return !client.CutOff() }) {
					return fmt.Errorf("progress: the gateway stays cut off")
				}
				if err := c.quiesce(l); err != nil || l.w.failed > 0 {
					return fmt.Errorf("%d operations of a client that has stayed failed: %v", l.w.failed, err)
				}
				return c.verify(l.w)
			})
		})
	}
}

func TestGatewayIsNotBlamedForOthers(t *testing.T) {
	const lasts = 12 * time.Second
	for name, fault := range map[string]func(*Cluster){
		"etcd and one node": func(c *Cluster) { c.Meta.SetDown(true); c.isolate(c.leader(), true) },
		"all nodes die": func(c *Cluster) {
			for _, n := range c.nodes {
				n.kill()
				n.forget()
				n.back(lasts)
			}
		},
		"all disks stall": func(c *Cluster) {
			for _, n := range c.nodes {
				n.stalled = c.World.Now().Add(lasts)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			o := small(142)
			o.Pause = 100 * time.Millisecond
			script(t, o, func(c *Cluster, l *load) error {
				c.runFor(time.Second)
				s, _ := c.owner()
				if fault(c); c.runUntil(lasts+3*time.Second, s.process.client.CutOff) {
					return fmt.Errorf("the gateway takes itself for cut off")
				}
				return cmp.Or(c.quiesce(l), c.verify(l.w))
			})
		})
	}
}
