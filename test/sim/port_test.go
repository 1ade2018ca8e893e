package sim

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/leaders"
	"firn.io/firn/cluster/meta"
	simnet "firn.io/firn/cluster/transport/sim"
)

var (
	smallPackets = simnet.Port{MaxBytes: 3000}
	narrow       = simnet.Port{BytesPerSecond: 125_000}
	lossy        = simnet.Port{LossPerMille: 100}
	cutPort      = simnet.Port{MaxBytes: 1}
)

// coordinator returns the elected node, or nil.
func (c *Cluster) coordinator() *storage {
	var l meta.Leader
	if kv, err := c.Meta.Client().Get(c.ctx, meta.ElectionKey); err != nil || json.Unmarshal(kv.Value, &l) != nil {
		return nil
	}
	return c.nodes[l.Node-1]
}

// measure returns how many operations end in the next d, and the longest wait.
func (k *trickle) measure(d time.Duration) (ops uint64, stall time.Duration) {
	before := k.w.ended
	k.w.stall = 0
	silence := k.c.silence(k.load, d)
	return k.w.ended - before, max(silence, k.w.stall)
}

// portScript begins with the worst node to break: it coordinates, leads all groups, and is nearest to the gateway.
func portScript(t *testing.T, fn func(c *Cluster, k *trickle, bad, other *storage) error) {
	t.Helper()
	leadersScript(t, 150+uint64(len(t.Name())), func(c *Cluster, k *trickle) error {
		s := c.coordinator()
		if err := c.placeNear(s); err != nil {
			return err
		}
		k.pause = 40 * time.Millisecond
		defer c.Net.SetPorts()
		return fn(c, k, s, c.nodes[s.id%3])
	})
}

func TestHalfBrokenNodeIsNoWorseThanADeadOne(t *testing.T) {
	for name, f := range map[string]struct {
		out, in simnet.Port
		pair    bool // only towards the machine that has the gateway
	}{
		"large packets":       {out: smallPackets, in: smallPackets},
		"large packets out":   {out: smallPackets},
		"large packets in":    {in: smallPackets},
		"narrow out":          {out: narrow},
		"narrow in":           {in: narrow},
		"lossy":               {out: lossy, in: lossy},
		"mute":                {out: cutPort},
		"deaf":                {in: cutPort},
		"pair, cut":           {cutPort, cutPort, true},
		"pair, narrow":        {narrow, narrow, true},
		"pair, large packets": {smallPackets, smallPackets, true},
	} {
		t.Run(name, func(t *testing.T) {
			portScript(t, func(c *Cluster, k *trickle, bad, other *storage) error {
				there := c.beyond(bad.processes())
				if f.pair {
					there = append(other.processes(), c.seats[0].name)
				}
				c.breakPort(bad.processes(), there, f.out, f.in)
				_, first := k.measure(10 * time.Second)
				during, later := k.measure(30 * time.Second)
				if !f.pair && f.out.MaxBytes != 1 && f.in.MaxBytes != 1 && !c.within(20*time.Second, func() bool {
					v, co := c.verdicts(bad), c.coordinator()
					return len(v) == 1 && v[0].Symptom == leaders.Link && v[0].Confirmed && co != bad && co != nil
				}) || c.verdicts(other) != nil {
					return fmt.Errorf("it coordinates, or has verdicts %+v, and another %+v", c.verdicts(bad), c.verdicts(other))
				}
				bad.kill()
				bad.forget()
				bad.back(7 * time.Second)
				c.runFor(2 * time.Second)
				off, _ := k.measure(6 * time.Second)
				said := fmt.Sprintf("waits of %v, then %v; %d operations, and %d when it is off", first, later, during, 5*off)
				if t.Log(said); first > 6*time.Second || later > time.Second || during < 5*off*9/10 {
					return fmt.Errorf("progress: %s", said)
				}
				return nil
			})
		})
	}
}

func TestLeadersReturnToAMendedPort(t *testing.T) {
	portScript(t, func(c *Cluster, _ *trickle, bad, _ *storage) error {
		c.breakPort(bad.processes(), c.beyond(bad.processes()), narrow, narrow)
		if !c.within(10*time.Second, func() bool { return c.leads()[bad.id-1] == 0 }) {
			return fmt.Errorf("the leaders stay")
		}
		c.Net.SetPorts()
		if !c.within(45*time.Second, func() bool { return c.leads()[bad.id-1] == 6 && c.verdicts(bad) == nil }) {
			return fmt.Errorf("the leaders do not return")
		}
		return nil
	})
}

func TestImpairedNodeLeadsIfNoOtherCan(t *testing.T) {
	portScript(t, func(c *Cluster, k *trickle, bad, behind *storage) error {
		port := simnet.Port{BytesPerSecond: 1 << 20}
		c.breakPort(bad.processes(), c.beyond(bad.processes()), port, port)
		if !c.within(10*time.Second, func() bool { return c.leads()[bad.id-1] == 0 }) {
			return fmt.Errorf("the leaders stay")
		}
		c.isolate(behind, true)
		c.runFor(6 * time.Second)
		c.isolate(behind, false)
		c.isolate(c.nodes[behind.id%3], true)
		if ops, stall := k.measure(15 * time.Second); stall > 5*time.Second || ops < 100 {
			return fmt.Errorf("progress: %d operations, up to %v long", ops, stall)
		}
		return nil
	})
}

func TestLeadersStayOnEquallySlowLinks(t *testing.T) {
	leadersScript(t, 149, func(c *Cluster, _ *trickle) error {
		c.runFor(6 * time.Second)
		moved := c.handovers()
		c.Net.SetFaults(simnet.Faults{MinDelay: 10 * time.Millisecond, MaxDelay: 40 * time.Millisecond})
		if c.within(20*time.Second, func() bool {
			return c.handovers() != moved || slices.ContainsFunc(c.nodes, func(s *storage) bool { return c.verdicts(s) != nil })
		}) {
			return fmt.Errorf("a false alarm")
		}
		return nil
	})
}

func TestRepairsAvoidABadPort(t *testing.T) {
	o := small(148)
	o.Nodes, o.Replicas, o.Pause, o.ColdAfter, o.ReplaceAfter = 5, 3, time.Second, time.Hour, time.Second
	o.VolumeBytes = 40 << 20
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(3 * time.Second)
		l.stop()
		bad, dead := c.nodes[4], c.nodes[1]
		has := func(g meta.GroupMeta, s *storage, joining bool) bool {
			return slices.ContainsFunc(g.Replicas, func(r meta.ReplicaMeta) bool { return r.Node == s.id && r.Joining == joining })
		}
		c.breakPort(bad.processes(), c.beyond(bad.processes()), smallPackets, smallPackets)
		dead.kill()
		ordered := false
		if !c.within(time.Minute, func() bool {
			all := c.groupsNow()
			ordered = ordered || slices.ContainsFunc(all, func(g meta.GroupMeta) bool { return has(g, bad, true) })
			return !slices.ContainsFunc(all, func(g meta.GroupMeta) bool { return has(g, dead, false) && !has(g, bad, false) })
		}) || !ordered {
			return fmt.Errorf("repair: ordered behind the bad port: %v; %+v", ordered, c.groupsNow())
		}
		return nil
	})
}
