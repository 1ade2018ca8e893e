package sim

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/test/stamp"
)

const blockSectors = block.Size / stamp.SectorBytes

// writeAll writes the whole volume once, in pieces of the given number of blocks: in order, or in an
// order drawn from the seed.
func (c *Cluster) writeAll(l *load, blocks int64, inOrder bool) error {
	pieces := c.opt.VolumeBytes / (blocks * block.Size)
	order := c.World.Rand().Perm(int(pieces))
	for i := range pieces {
		if !inOrder {
			i = int64(order[i])
		}
		a := c.attached()
		if a == nil {
			return fmt.Errorf("the volume is not attached")
		}
		p := make([]byte, blocks*block.Size)
		err := l.await(a, func(done func(error)) {
			_, answered := l.w.change(a, "write", i*blocks*blockSectors, blocks*blockSectors, p)
			a.volume.WriteAsync(c.ctx, p, i*blocks*block.Size, func(err error) {
				answered(err)
				done(err)
			})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// readsPerMiB reads the whole volume through a gateway that has none of it in memory. It returns
// how many times the nodes read their logs for each MiB.
func (c *Cluster) readsPerMiB(l *load) (int64, error) {
	count := func() (n uint64) {
		for _, s := range c.nodes {
			n += s.fs.Counts(vfs.ClassLog).Reads
		}
		return n
	}
	old := c.attached()
	old.loop.Post(old.detach)
	if err := c.takeOver(); err != nil {
		return 0, err
	}
	before := count()
	err := c.verify(l.w)
	return int64(count()-before) / (c.opt.VolumeBytes >> 20), err
}

func (c *Cluster) gathered() (n uint64) {
	for _, s := range c.nodes {
		if s.running() {
			n += s.node.Status().Counters.Defragmented
		}
	}
	return n
}

// gathering returns the options of a cluster that gathers as in production, but sooner.
func gathering(seed uint64) Options {
	o := small(seed)
	o.QuietOps, o.QuietFor, o.ColdAfter = 20, 3*time.Second, time.Hour
	o.adjust = func(cfg *node.Config) { cfg.Pace.DefragPieces = node.DefaultPace.DefragPieces }
	return o
}

// TestGather: random writes scatter a volume over the log. Once clients are idle, the blocks of
// each MiB are copied to one place, and then the copying ends.
func TestGather(t *testing.T) {
	script(t, gathering(61), func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 256, true)); err != nil {
			return err
		}
		fresh, err := c.readsPerMiB(l)
		if err := cmp.Or(err, c.writeAll(l, 1, false)); err != nil {
			return err
		}
		scattered, err := c.readsPerMiB(l)
		if err != nil {
			return err
		}
		c.runFor(20 * time.Second)
		done := c.gathered()
		gathered, err := c.readsPerMiB(l)
		t.Logf("reads per MiB: %d fresh, %d after random writes, %d after idle time; %d blocks copied", fresh,
			scattered, gathered, done)
		if scattered < 100 || gathered > fresh+8 {
			t.Errorf("%d reads per MiB when fresh, %d after random writes, %d after idle time", fresh, scattered,
				gathered)
		}
		c.runFor(time.Minute)
		if again := c.gathered(); again != done {
			t.Errorf("an idle cluster copied %d blocks, then %d more", done, again-done)
		}
		return err
	})
}

// TestGatherGivesWay: a pass waits while clients write much.
func TestGatherGivesWay(t *testing.T) {
	o := gathering(62)
	o.VolumeBytes = 24 << 20
	script(t, o, func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 1, false)); err != nil {
			return err
		}
		if n := c.gathered(); n > 0 {
			t.Errorf("%d blocks were gathered while a client wrote", n)
		}
		if !c.runUntil(time.Minute, func() bool { return c.gathered() > 0 }) {
			return fmt.Errorf("nothing is gathered")
		}
		w := c.writeSteadily(l, 64<<10, 16, 0)
		c.runFor(3 * pace.Maintenance)
		before := c.gathered()
		c.runFor(time.Second / 2)
		w.stopped = true
		if n := c.gathered(); n != before || n >= 3*uint64(c.opt.VolumeBytes/block.Size-256) {
			t.Errorf("%d blocks were gathered before clients came, and %d after", before, n-before)
		}
		return cmp.Or(c.quiesce(l), c.verify(l.w))
	})
}

// TestGatherAndPowerCuts: the power fails again and again while blocks are being gathered.
func TestGatherAndPowerCuts(t *testing.T) {
	o := small(63) // gathers under load, too
	script(t, o, func(c *Cluster, l *load) error {
		r, cuts := c.World.Rand(), 0
		for range 4 {
			if err := cmp.Or(c.quiesce(l), c.writeAll(l, 1, false)); err != nil {
				return err
			}
			c.resume(l)
			before := c.gathered()
			if c.runUntil(5*time.Second, func() bool { return c.gathered() > before }) {
				cuts++
			}
			for _, s := range c.nodes {
				s.crashIn = 1 + r.IntN(12)
			}
			c.runFor(3 * time.Second)
			for _, s := range c.nodes {
				s.crashIn = 0
			}
			if err := cmp.Or(c.quiesce(l), c.verify(l.w)); err != nil {
				return err
			}
		}
		if cuts < 2 {
			t.Errorf("blocks were being gathered at only %d power cuts", cuts)
		}
		return c.compare(&Report{})
	})
}
