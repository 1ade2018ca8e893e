package sim

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	simnet "firn.io/firn/cluster/transport/sim"
	"firn.io/firn/internal/block"
)

// Snapshots are taken, read and removed under a heavy load, over a bad network. Changes that a group
// refuses because it has ended their generation are sent again.
func TestSnapshotsUnderLoad(t *testing.T) {
	// Not every seed puts a write into the short time in which groups could disagree.
	var renewed uint64
	for seed := range uint64(4) {
		t.Run(fmt.Sprint(81+seed), func(t *testing.T) { renewed += snapshotsUnderLoad(t, small(81+seed)) })
	}
	if renewed == 0 {
		t.Error("no change was sent again")
	}
}

func snapshotsUnderLoad(t *testing.T, o Options) (renewed uint64) {
	o.Writers, o.Pause = 64, time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		z := &snapper{c: c, w: l.w, pause: 20 * time.Millisecond}
		z.later()
		c.Net.SetFaults(simnet.Faults{MinDelay: time.Millisecond, MaxDelay: 20 * time.Millisecond})
		c.runUntil(3*time.Second, func() bool { return z.ended() != nil })
		c.Net.SetFaults(simnet.Faults{})
		z.stopped = true
		if err := cmp.Or(c.quiesce(l), c.verify(l.w), z.ended(), z.check(), c.compare(&Report{})); err != nil {
			return err
		}
		all, err := meta.GetSnapshots(c.ctx, c.Meta.Client(), c.volume.ID)
		for _, s := range all.Snapshots {
			if strings.HasPrefix(s.Name, "recovered-") { // etcd was never restored
				return fmt.Errorf("a change carried generation %d before etcd had its snapshot", s.Generation+1)
			}
		}
		if err != nil {
			return err
		}
		renewed = c.seats[0].process.client.Counters().Renewed
		t.Logf("%d snapshots, %d removed, %d read; the slowest took %v; %d changes were sent again", z.taken, z.removed,
			z.read, z.longest, renewed)
		t.Logf("%d blocks listed as changed, %d differ", z.listed, z.differing)
		if z.taken < 15 || z.removed < 5 || z.differing == 0 {
			return errors.New("too little happened")
		}
		return nil
	})
	return renewed
}

// The owner crashes while it takes a snapshot, at ever later moments. Whether or not
// the snapshot stays, the next owner goes on.
func TestOwnerDiesInASnapshot(t *testing.T) {
	o := small(83)
	script(t, o, func(c *Cluster, l *load) error {
		c.Net.SetFaults(simnet.Faults{MinDelay: time.Millisecond, MaxDelay: 5 * time.Millisecond})
		z := &snapper{c: c, w: l.w}
		for i := range 12 {
			z.step()
			c.runFor(time.Duration(i) * 2 * time.Millisecond)
			owner, _ := c.owner()
			owner.crash(20 * time.Millisecond)
			if err := c.takeOver(); err != nil {
				return err
			}
			c.runFor(100 * time.Millisecond)
			z.shots = nil // one may have been reported
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w), z.check(), c.compare(&Report{}))
	})
}

// The metadata are restored from a backup that is older than the last snapshot, while the owner goes
// on. The next snapshot must not show an older instant.
func TestSnapshotAfterARestore(t *testing.T) {
	script(t, small(82), func(c *Cluster, l *load) error {
		backup := c.Meta.Backup()
		z := &snapper{c: c, w: l.w}
		take := func() error {
			n := z.taken
			z.step()
			if !c.runUntil(recoveryLimit, func() bool { return z.taken > n }) {
				return errors.New("no snapshot was taken")
			}
			c.runFor(300 * time.Millisecond)
			return nil
		}
		if err := cmp.Or(take(), take()); err != nil {
			return err
		}
		c.restored = true
		c.Meta.Restore(backup)
		c.runFor(time.Second)
		return cmp.Or(take(), c.quiesce(l), c.verify(l.w), z.check())
	})
}

// Without a majority, a snapshot fails with the reason. It leaves nothing behind, and the volume goes
// on as soon as the nodes are back.
func TestSnapshotWithoutAMajority(t *testing.T) {
	script(t, small(84), func(c *Cluster, l *load) error {
		for _, s := range c.nodes[:2] {
			s.kill()
			s.crashDisk()
		}
		want := meta.Snapshot{ID: c.uuid(), Name: "monday"}
		a, ended := c.attached(), false
		var err error
		a.loop.Post(func() {
			a.att.StartSnapshot(c.ctx, want, func(_ meta.Snapshot, e error) { err, ended = e, true })
		})
		if !c.runUntil(20*time.Second, func() bool { return ended }) {
			return errors.New("the command hangs")
		}
		if !errors.Is(err, block.Unavailable) || !strings.Contains(err.Error(), "have no majority") {
			return fmt.Errorf("a snapshot without a majority: %w", err)
		}
		for _, s := range c.nodes[:2] {
			s.back(0)
		}
		left := func() bool {
			all, err := meta.GetSnapshots(c.ctx, c.Meta.Client(), c.volume.ID)
			return err != nil || len(all.Snapshots) > 0
		}
		if !c.runUntil(recoveryLimit, func() bool { return !left() }) {
			return errors.New("the failed snapshot stays")
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w), c.checkGenerations())
	})
}
