package sim

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
)

// rewrite writes the first MiB of each chunk, and then takes a snapshot if z is not nil.
func (c *Cluster) rewrite(l *load, z *snapper) error {
	a := c.attached()
	for at := int64(0); at < c.opt.VolumeBytes; at += block.ChunkBytes {
		if err := l.writeSectors(a, at/stamp.SectorBytes, 1<<20/stamp.SectorBytes); err != nil {
			return err
		}
	}
	if z == nil {
		return nil
	}
	n := z.taken
	a.loop.Post(func() { z.take(a, meta.Snapshot{ID: c.uuid(), Name: fmt.Sprintf("s%d", n)}) })
	if !c.runUntil(recoveryLimit, func() bool { return z.taken > n }) {
		return errors.New("no snapshot was taken")
	}
	return nil
}

// withSnapshots ends the load, and takes n snapshots that each have blocks to themselves.
func (c *Cluster) withSnapshots(l *load, n int) (*snapper, error) {
	z := &snapper{c: c, w: l.w}
	err := c.quiesce(l)
	for i := 0; i < n && err == nil; i++ {
		err = c.rewrite(l, z)
	}
	return z, cmp.Or(err, c.rewrite(l, nil))
}

// await runs until ok returns true. It asks ten times a second, since ok may read whole indexes.
func (c *Cluster) await(what string, ok func() bool) error {
	for range 10 * int(settleLimit/time.Second) {
		if ok() {
			return nil
		}
		c.runFor(100 * time.Millisecond)
	}
	return fmt.Errorf("progress: %s does not happen within %v; the store has %q\n%s", what, settleLimit,
		c.bucket.objects(), c.state())
}

// awaitRemovals runs until all groups have dropped the snapshots that were removed.
func (z *snapper) awaitRemovals() error {
	return z.c.await("the removal", func() bool {
		all, err := meta.GetSnapshots(z.c.ctx, z.c.Meta.Client(), z.c.volume.ID)
		return err == nil && len(all.Snapshots) == len(z.shots)
	})
}

func (c *Cluster) disksEmpty() bool {
	_, live, err := c.live()
	return err == nil && live == 0
}

// What only snapshots see moves to a slow store, while snapshots are removed. The disks end up empty,
// and so does the store after a recall. In the end it has one object for each chunk.
func TestSnapshotsBecomeCold(t *testing.T) {
	script(t, small(85), func(c *Cluster, l *load) error {
		c.bucket.full = true
		z, err := c.withSnapshots(l, 6)
		if err != nil {
			return err
		}
		c.runFor(time.Second)
		c.bucket.full = false
		// The oldest snapshot is uploaded after the volume. That takes longer than its removal.
		c.bucket.did = func(string, string) { c.bucket.stall = 15 * time.Second }
		if err := c.await("an upload", func() bool { return c.bucket.puts > 0 }); err != nil {
			return err
		}
		for len(z.shots) > 2 {
			z.remove(0)
		}
		if err := z.awaitRemovals(); err != nil {
			return err
		}
		c.bucket.did, c.bucket.stall = nil, 0
		if err := c.await("the move to the store", c.disksEmpty); err != nil {
			return err
		}
		var work Work
		for _, s := range c.nodes {
			work.add(s.node)
		}
		if work.Uploaded == c.bucket.puts {
			return errors.New("no snapshot was removed during its upload")
		}
		if err := cmp.Or(c.verify(l.w), z.check(), c.compare(&Report{})); err != nil {
			return err
		}

		o := c.newRecall()
		if err := c.await("the recall", func() bool { o.repeat(); return len(c.bucket.objects()) == 0 }); err != nil {
			return err
		}
		if err := cmp.Or(z.check(), c.await("the second move to the store", c.disksEmpty)); err != nil {
			return err
		}
		for len(z.shots) > 0 {
			z.remove(0)
		}
		return cmp.Or(c.await("the deletion", func() bool { return len(c.bucket.objects()) == 2 }),
			c.verify(l.w), c.compare(&Report{}))
	})
}

// Chunks that are written all the time never become cold. What snapshots see of them does, and its
// objects go with the snapshots.
func TestSnapshotsOfBusyChunksBecomeCold(t *testing.T) {
	o := small(86)
	o.ColdAfter = 2 * time.Second
	script(t, o, func(c *Cluster, l *load) error {
		z, err := c.withSnapshots(l, 3)
		if err != nil {
			return err
		}
		busy := func(what string, ok func() bool) error {
			return cmp.Or(c.await(what, func() bool {
				a := c.attached()
				err = cmp.Or(err, l.writeSectors(a, 0, 8), l.writeSectors(a, block.ChunkBytes/stamp.SectorBytes, 8))
				return err != nil || ok()
			}), err)
		}
		if err := busy("the move to the store", func() bool { return len(c.bucket.objects()) == 2*3 }); err != nil {
			return err
		}
		for len(z.shots) > 1 {
			z.remove(0)
		}
		if err := busy("the deletion", func() bool { return len(c.bucket.objects()) == 2 }); err != nil {
			return err
		}
		return cmp.Or(c.verify(l.w), z.check(), c.compare(&Report{}))
	})
}

// After each removal, every disk keeps exactly the blocks that can be read, and fewer than before. That
// includes the disk of a node that was down during the removal.
func TestEachRemovalFreesItsBlocks(t *testing.T) {
	o := small(87)
	o.ColdAfter = time.Hour
	script(t, o, func(c *Cluster, l *load) error {
		z, err := c.withSnapshots(l, 4)
		var before, after Report
		if err := cmp.Or(err, c.compare(&before)); err != nil {
			return err
		}
		for round, i := range []int{1, 2, 0, 0} { // one in the middle, the newest, the oldest, the last
			away := c.nodes[round%len(c.nodes)]
			if round%2 == 1 {
				away.kill()
				away.crashDisk()
			}
			z.remove(i)
			if err := z.awaitRemovals(); err != nil {
				return err
			}
			if round%2 == 1 {
				away.back(0)
			}
			if err := cmp.Or(c.compare(&after), z.check()); err != nil {
				return err
			}
			if freed := (before.Live - after.Live) * block.Size; freed < int64(len(c.nodes))*2<<20 {
				return fmt.Errorf("removal %d has freed %d bytes", round, freed)
			}
			before = after
		}
		return c.verify(l.w)
	})
}
