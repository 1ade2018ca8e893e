package sim

import (
	"cmp"
	"testing"
	"time"

	"firn.io/firn/cluster/node"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// serialDisk does one job at a time, which takes as long as its calls and bytes do on a SATA SSD.
type serialDisk struct {
	loop.Loop
	fs   *vfs.Sim
	free clock.Instant
}

func (d *serialDisk) spent() time.Duration {
	n := d.fs.Counts(vfs.ClassLog)
	return time.Duration(n.Reads)*20*time.Microsecond + time.Duration(n.Writes)*500*time.Microsecond +
		time.Duration(n.ReadBytes+n.WrittenBytes)*2
}

// Do implements loop.Loop.
func (d *serialDisk) Do(c loop.Class, work, done func()) {
	var end clock.Instant
	d.Loop.Do(c, func() {
		before := d.spent()
		work()
		if cost := d.spent() - before; cost > 0 {
			d.free = max(d.free, d.Now()).Add(cost)
			end = d.free
		}
	}, func() { d.After(max(0, end.Sub(d.Now())), done) })
}

// realistic returns the options of a cluster with serial disks, and with the pace of production except for the
// size of segments. change, if set, adjusts a node at each start.
func realistic(nodes int, volumeBytes int64, change func(*node.Config)) Options {
	o := small(67)
	o.Nodes, o.VolumeBytes, o.ColdAfter, o.AbsentAfter = nodes, volumeBytes, 1000*time.Hour, time.Second
	o.adjust = func(cfg *node.Config) {
		next, fs := cfg.DiskLoop, cfg.FS.(*vfs.Sim)
		cfg.DiskLoop = func() loop.Loop { return &serialDisk{Loop: next(), fs: fs} }
		cfg.Pace = node.Pace{SegmentBytes: 8 << 20}
		if change != nil {
			change(cfg)
		}
	}
	return o
}

// steadyWriter has one write in flight, to random places within the volume's first bytes.
type steadyWriter struct {
	ended   int
	stopped bool
}

func (c *Cluster) writeSteadily(l *load, within, blocks int64, pause time.Duration) *steadyWriter {
	w, a := &steadyWriter{}, c.attached()
	var next func()
	next = func() {
		if w.stopped {
			return
		}
		p, at := make([]byte, blocks*block.Size), c.World.Rand().Int64N(within/block.Size/blocks)*blocks
		_, answered := l.w.change(a, "write", at*blockSectors, blocks*blockSectors, p)
		a.volume.WriteAsync(c.ctx, p, at*block.Size, func(err error) {
			answered(err)
			w.ended++
			a.loop.After(pause, next)
		})
	}
	a.loop.Post(next)
	return w
}

// aged runs fn on a volume that random writes have scattered. Nothing may be gathered during those writes.
func aged(t *testing.T, o Options, fn func(c *Cluster, l *load) error) {
	script(t, o, func(c *Cluster, l *load) error {
		if err := cmp.Or(c.quiesce(l), c.writeAll(l, 1, false)); err != nil {
			return err
		}
		if n := c.gathered(); n > 0 {
			t.Errorf("%d blocks were gathered under random writes", n)
		}
		if err := cmp.Or(fn(c, l), c.quiesce(l)); err != nil {
			return err
		}
		reads, err := c.readsPerMiB(l)
		if t.Logf("%d reads for each MiB, %d blocks copied", reads, c.gathered()); reads > 30 {
			t.Error("want at most 30 reads")
		}
		return err
	})
}

// TestGatherOnADiskInLightUse: the writes keep the disk from being idle, and its open segment claimed.
func TestGatherOnADiskInLightUse(t *testing.T) {
	aged(t, realistic(1, 24<<20, nil), func(c *Cluster, l *load) error {
		w := c.writeSteadily(l, 64<<10, 1, 25*time.Millisecond)
		c.runFor(15 * time.Second)
		w.stopped = true
		return nil
	})
}

// TestGatherOnAFullerDisk: at 60 %, the random writes have used every segment, so collection must make room first.
func TestGatherOnAFullerDisk(t *testing.T) {
	o := realistic(1, 56<<20, func(cfg *node.Config) { cfg.Pace.SegmentBytes, cfg.Cold = 2<<20, nil })
	o.DiskBytes = 102 << 20
	aged(t, o, func(c *Cluster, l *load) error {
		w := c.writeSteadily(l, 64<<10, 1, 25*time.Millisecond)
		c.runFor(2 * time.Minute)
		w.stopped = true
		if n := c.gathered(); int64(n)*block.Size < o.VolumeBytes*9/10 {
			t.Errorf("only %d blocks were gathered in time", n)
		}
		c.runFor(20 * time.Second) // the reads of collection would count, too
		return nil
	})
}

// TestGatherWhatIsReadInOrder: after a restart no pass is due, and the disk is too busy for one.
func TestGatherWhatIsReadInOrder(t *testing.T) {
	aged(t, realistic(1, 24<<20, nil), func(c *Cluster, l *load) error {
		c.nodes[0].restart()
		c.runFor(5 * time.Second)
		w := c.writeSteadily(l, 64<<10, 1, 0)
		if c.runFor(3 * time.Second); c.gathered() > 0 {
			t.Error("blocks were gathered that nobody had read")
		}
		usual, a := w.ended, c.attached()
		for off := int64(0); off < c.opt.VolumeBytes; off += 128 << 10 {
			if err := l.await(a, func(done func(error)) {
				a.volume.ReadAsync(c.ctx, off, 128<<10, func(_ []byte, err error) { done(err) })
			}); err != nil {
				return err
			}
		}
		before := w.ended
		c.runFor(3 * time.Second)
		if t.Logf("%d writes instead of %d", w.ended-before, usual); w.ended-before < usual*8/10 {
			t.Error("gathering takes more than its share")
		}
		c.runFor(4 * time.Second)
		w.stopped = true
		return nil
	})
}
