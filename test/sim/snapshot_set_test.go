package sim

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// The gateway that leads a set of snapshots falls silent after etcd has the set. The owner's clients
// wait for a second at most, and then write into the snapshot's generation. Whatever becomes of the
// snapshot, it is never ready under the name of the set.
func TestLeaderOfASetFallsSilent(t *testing.T) {
	for i, then := range []string{"the leader returns", "the owner gives up", "the owner dies"} {
		t.Run(then, func(t *testing.T) {
			script(t, small(120+uint64(i)), func(c *Cluster, l *load) error {
				a, store := c.attached(), c.Meta.Client()
				want := meta.Snapshot{ID: c.uuid(), Name: "m", Set: true}
				set := []meta.Member{{Volume: c.volume.ID, Snapshot: want.ID}}
				c.runFor(time.Second)
				var h *cluster.Held
				a.loop.Post(func() { a.client.StartHold(c.volume.ID, func(got *cluster.Held, _ error) { h = got }) })
				c.runFor(time.Millisecond)
				begun, err := meta.BeginSnapshots(c.ctx, store,
					[]meta.Begin{{Volume: c.volume.ID, By: h.By, Now: h.Now, Want: want}})
				if err != nil {
					return err
				}
				c.runFor(3 * time.Second)
				if l.w.stall < 900*time.Millisecond || l.w.stall > 1200*time.Millisecond {
					return fmt.Errorf("writes waited for %v", l.w.stall)
				}
				left := ""
				switch i {
				case 0:
					var late error
					a.loop.Post(func() { h.Take(c.ctx, begun[0].Volume.Generation, func(e error) { late = e }) })
					if c.runFor(time.Second); !errors.Is(late, block.Unavailable) {
						return fmt.Errorf("a hold that ended too early: %w", late)
					}
					fallthrough
				case 1:
					a.loop.Post(h.Release)
					err = meta.AbandonSet(c.ctx, store, set)
				case 2:
					a.seat.crash(time.Second)
					err, left = c.takeOver(), "recovered-1 ready"
				}
				listed := func() (out string) {
					all, _ := meta.GetSnapshots(c.ctx, store, c.volume.ID)
					for _, s := range all.Snapshots {
						out += fmt.Sprint(s.Name, " ", s.State)
					}
					return out
				}
				if !c.runUntil(recoveryLimit, func() bool { return listed() == left }) {
					return fmt.Errorf("%q is left of the set", listed())
				}
				c.runFor(time.Second)
				return cmp.Or(err, c.quiesce(l), c.verify(l.w), c.checkGenerations())
			})
		})
	}
}
