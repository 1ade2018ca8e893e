package raftgroup_test

import (
	"testing"
	"time"

	"firn.io/firn/cluster/raftgroup"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// A proposal that arrives during a handover gets a definite answer within a second, whatever becomes of the successor.
func TestHandover(t *testing.T) {
	for name, x := range map[string]struct {
		fault func(from, to *process)
		want  wire.Status
	}{
		"it takes over": {func(_, _ *process) {}, wire.StatusNotLeader},
		"it is dead":    {func(_, to *process) { to.crash() }, wire.StatusOK},
		"it falls behind": {func(from, to *process) {
			to.logs[1].stuck = true
			from.c.ok(from.c.propose(from, 1, 1))
		}, wire.StatusOK},
	} {
		t.Run(name, func(t *testing.T) {
			for phase := range time.Duration(raftgroup.HeartbeatTicks) {
				c := newCluster(t, 12, 3, 1, raftgroup.Limits{})
				from := c.elect(1)
				to, g := c.procs[int(from.id)%3], from.host.Group(1)
				c.ok(c.propose(from, 1, 1))
				c.world.RunFor(time.Second + phase*raftgroup.Tick + raftgroup.Tick/2)
				x.fault(from, to)
				from.loop.Post(func() {
					if !g.HandOver(to.id) {
						t.Error("the handover does not begin")
					}
				})
				held := c.propose(from, 1, 1)
				c.until("an answer", time.Second, func() bool { return held.ended > 0 })
				leader, _, _ := g.Leader()
				if held.status != x.want || (leader == to.id) != (x.want == wire.StatusNotLeader) {
					t.Errorf("phase %d: status %d, and node %d leads", phase, held.status, leader)
				}
			}
		})
	}
}

func TestASlowFollowerCostsNeitherTimeNorMemory(t *testing.T) {
	const limit = 32 * block.Size
	for _, every := range []int{5, 150} { // the longer pause makes the leader take its appends for lost
		c := newCluster(t, 13, 3, 1, raftgroup.Limits{InflightBytes: limit, RetainedBytes: limit, WindowBytes: limit})
		l := c.elect(1)
		slow := c.procs[int(l.id)%3].logs[1]
		for i := range 1000 {
			if i%every == 0 {
				slow.stuck = false
				slow.pump()
				slow.stuck = true
			}
			o := c.propose(l, 1, 1)
			c.world.RunFor(10 * time.Millisecond)
			queued := int64(slow.LastIndex()-slow.Durable()) * block.Size
			if o.status != wire.StatusOK || queued > 3*limit || l.host.RetainedBytes() > 2*limit {
				t.Fatalf("write %d: status %d; the follower holds %d bytes, the leader %d", i, o.status, queued,
					l.host.RetainedBytes())
			}
		}
	}
}
