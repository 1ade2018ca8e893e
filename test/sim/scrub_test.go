package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/node"
	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// scrub gives the first node an order, and returns the state of its disk.
func (c *Cluster) scrub(t *testing.T, l *load, order wire.ScrubOrder) (state wire.DiskScrub) {
	t.Helper()
	a := c.attached()
	if err := l.await(a, func(done func(error)) {
		a.client.NodeScrub(c.ctx, 1, block.DiskID{}, order, func(disks []wire.DiskScrub, err error) {
			if err == nil {
				state = disks[0]
			}
			done(err)
		})
	}); err != nil {
		t.Fatal(err)
	}
	return state
}

// TestScrubGoesOnWhereItWas follows one pass through a restart, a pause, power cuts and a calendar that jumps.
func TestScrubGoesOnWhereItWas(t *testing.T) {
	date := int64(1 << 40)
	o := realistic(1, 24<<20, func(cfg *node.Config) {
		cfg.Pace.ScrubTime, cfg.Cold, cfg.Date = 10*time.Minute, nil, func() int64 { return date }
	})
	script(t, o, func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 256, true)); err != nil {
			return err
		}
		s := c.nodes[0]
		after := func(d time.Duration) wire.DiskScrub {
			c.runFor(d)
			return c.scrub(t, l, wire.ScrubShow)
		}
		powerCut := func() wire.DiskScrub {
			s.kill()
			s.forget()
			s.back(0)
			return after(5 * time.Second)
		}
		was := after(40 * time.Second)
		s.restart()
		if now := after(5 * time.Second); was.Current.Bytes < 3<<20 || now.Current.Bytes < was.Current.Bytes {
			t.Errorf("before a restart: %+v, after it: %+v", was, now)
		}
		was = after(50 * time.Second)
		c.runFor(10 * time.Second)
		if now := powerCut(); now.Current.Bytes < was.Current.Bytes {
			t.Errorf("before a power cut: %+v, after it: %+v", was, now)
		}

		c.scrub(t, l, wire.ScrubPause)
		was = after(time.Second)
		date = 5000
		powerCut()
		if now := after(30 * time.Second); !now.Paused || now.ScrubState != was.ScrubState || was.Unsaved ||
			s.node.Status().Counters.Scrubbed > 0 {
			t.Errorf("paused: %+v, after a power cut: %+v", was, now)
		}

		left := time.Duration(c.scrub(t, l, wire.ScrubResume).LeftSeconds) * time.Second
		early, late := after(left*6/10), after(left*7/10)
		if early.Passes != was.Passes || late.Passes != was.Passes+1 || late.LastEnded != 5 ||
			late.Last.Bytes < o.VolumeBytes || late.Last.Bytes > o.VolumeBytes+1<<20 {
			t.Errorf("%v were left; before that: %+v, after it: %+v", left, early, late)
		}

		c.scrub(t, l, wire.ScrubPause)
		c.runFor(time.Second)
		if err := s.fs.Corrupt(diskDir+"/scrub", 20, 4); err != nil {
			return err
		}
		if now := powerCut(); now.Paused || now.Passes > 0 {
			t.Errorf("with a damaged file: %+v", now)
		}
		return nil
	})
}

// TestFastScrub: a pass that is started finds and repairs rot at once, although no segment is full yet.
func TestFastScrub(t *testing.T) {
	script(t, realistic(3, 4<<20, nil), func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 256, true)); err != nil {
			return err
		}
		s := c.nodes[0]
		c.scrub(t, l, wire.ScrubPause)
		c.runFor(time.Second)
		if err := s.fs.Corrupt(diskDir+"/log/00000001.seg", 5<<19, 8); err != nil {
			return err
		}
		was := c.scrub(t, l, wire.ScrubStart)
		c.runFor(time.Second)
		now := c.scrub(t, l, wire.ScrubShow)
		if !was.Fast || was.Paused || now.Fast || now.Passes != was.Passes+1 || now.Last.Bytes < 4<<20 ||
			now.Last.Damaged != 1 || now.Lost > 0 || s.node.Status().Counters.Repaired == 0 {
			return fmt.Errorf("started: %+v, a second later: %+v", was, now)
		}

		sp, err := s.fs.Space(diskDir)
		if err != nil {
			return err
		}
		s.fs.SetCapacity(sp.TotalBytes - sp.FreeBytes)
		c.scrub(t, l, wire.ScrubPause)
		c.runFor(10 * time.Millisecond)
		if now = c.scrub(t, l, wire.ScrubShow); !now.Paused || !now.Unsaved || now.Problem == "" {
			t.Errorf("paused on a full file system: %+v", now)
		}
		s.fs.SetCapacity(sp.TotalBytes)
		c.runFor(61 * time.Second)
		if now = c.scrub(t, l, wire.ScrubShow); !now.Paused || now.Unsaved || now.Problem != "" {
			t.Errorf("with room again: %+v", now)
		}
		return c.verify(l.w)
	})
}
