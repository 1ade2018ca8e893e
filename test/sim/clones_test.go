package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// check compares the whole clone, and what it says about the states of its blocks.
func (k *cloned) check() error {
	if err := k.readAll(); err != nil {
		return err
	}
	zero := make([]byte, block.Size)
	for from := block.Chunk(0); block.Offset(from, 0) < k.size; {
		off := block.Offset(from, 0)
		ok, err := k.on(func(done func(error)) {
			k.a.Map(k.c.ctx, from, block.ChunkAt(k.size-1)+1, func(got []block.Extent, err error) {
				for _, e := range got {
					for end := off + e.Bytes; off < end; off += block.Size {
						if err == nil && off < k.size && e.State != block.Data &&
							!bytes.Equal(k.content[off:][:block.Size], zero) {
							err = fmt.Errorf("a clone says that it has no data at %d", off)
						}
					}
				}
				done(err)
			})
		})
		if !ok || err != nil {
			return cmp.Or(err, errors.New("the gateway crashed"))
		}
		from = block.ChunkAt(off)
	}
	return nil
}

// clone makes a clone of a snapshot, which must begin with the given bytes.
func (c *Cluster) clone(of, name string, begins []byte) (*cloned, error) {
	k := &cloned{c: c, id: c.uuid()}
	v, err := meta.CreateVolume(c.ctx, c.Meta.Client(), meta.NewVolume{ID: k.id, Name: name, CloneOf: of})
	if err != nil {
		return nil, err
	}
	if !c.runUntil(recoveryLimit, func() bool {
		v, err := meta.GetVolume(c.ctx, c.Meta.Client(), k.id)
		return err == nil && v.State == meta.Ready
	}) {
		return nil, errors.New("progress: a clone does not become ready")
	}
	k.size = v.SizeBytes
	k.content = append(bytes.Clone(begins), make([]byte, k.size-int64(len(begins)))...)
	for off := int64(len(begins)); off < k.size; off += 1 << 20 { // nothing else knows what the parent holds there
		n := min(1<<20, k.size-off)
		anything := make([]byte, n)
		for k.v == nil {
			if err := k.open(); err != nil {
				return nil, err
			}
		}
		if _, err := k.on(func(done func(error)) {
			k.v.ReadAsync(c.ctx, off, int(n), func(p []byte, err error) { copy(anything, p); done(err) })
		}); err != nil {
			return nil, err
		}
		copy(k.content[off:], anything)
	}
	return k, k.check()
}

// A clone is used while its parent goes on, and while nodes and gateways crash and replicas are copied.
// It never shows the parent's data where it was written or trimmed. Then it is cloned itself.
func TestClones(t *testing.T) {
	o := small(91)
	o.VolumeBytes, o.AbsentAfter, o.Pause = 16<<20, time.Second, 100*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		z := &snapper{c: c, w: l.w}
		z.step()
		if !c.runUntil(recoveryLimit, func() bool { return z.taken == 1 }) {
			return errors.New("no snapshot was taken")
		}
		if err := z.check(); err != nil {
			return err
		}
		of, used := "demo@"+z.shots[0].Name, z.shots[0].image
		for generation := range 2 {
			k, err := c.clone(of, fmt.Sprintf("clone%d", generation), used)
			if err != nil {
				return err
			}
			for i := range 120 {
				if err := k.step(); err != nil {
					return err
				}
				c.runFor(20 * time.Millisecond)
				switch i {
				case 20:
					if err := c.repaired(); err != nil {
						return err
					}
					c.nodes[c.World.Rand().IntN(len(c.nodes))].crash()
				case 50:
					if s := c.seats[c.World.Rand().IntN(len(c.seats))]; s.process != nil {
						s.crash(100 * time.Millisecond)
					}
				case 70:
					if err := c.repaired(); err != nil {
						return err
					}
					c.nodes[c.World.Rand().IntN(len(c.nodes))].replace()
					c.runUntil(10*time.Second, func() bool { // until the loss is noticed
						return slices.ContainsFunc(c.groupsNow(), func(g meta.GroupMeta) bool { return !g.Complete() })
					})
				}
			}
			if err := k.check(); err != nil {
				return err
			}
			t.Logf("%d writes, %d trims, %d reads under %d attachments", k.writes, k.zeros, k.reads, k.opened)
			if generation > 0 {
				break
			}
			if err := k.snapshot("again"); err != nil {
				return err
			}
			of, used = "clone0@again", bytes.Clone(k.content)
			if err := cmp.Or(k.close(), k.open(), k.close()); err != nil {
				return err
			}
		}
		for _, s := range c.nodes {
			s.ifUp(func() { c.work.add(s.node) })
		}
		t.Logf("%d checkpoints, %d copies, %d runs of the reaper", c.work.Checkpoints, c.work.Copies, c.work.Reaped)
		return cmp.Or(c.quiesce(l), c.verify(l.w), z.check())
	})
}

// A clone is flattened while it is used and gateways crash. Then its parent goes, it is trimmed, and etcd
// comes back from a backup in which it was still a clone.
func TestFlatten(t *testing.T) {
	o := small(93)
	o.VolumeBytes, o.Pause = 16<<20, 100*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		z := &snapper{c: c, w: l.w}
		z.step()
		if !c.runUntil(recoveryLimit, func() bool { return z.taken == 1 }) {
			return errors.New("no snapshot was taken")
		}
		k, err := c.clone("demo@"+z.shots[0].Name, "clone", nil)
		if err != nil {
			return err
		}
		backup, n := c.Meta.Backup(), 0
		if err := k.flatten(func() error {
			if n++; n%15 == 10 {
				if s := c.seats[n/15%len(c.seats)]; s.process != nil {
					s.crash(100 * time.Millisecond)
				}
			}
			return k.step()
		}); err != nil {
			return err
		}
		if v, err := meta.GetVolume(c.ctx, c.Meta.Client(), k.id); err != nil || v.Parent != nil {
			return fmt.Errorf("still a clone of %+v: %w", v.Parent, err)
		}
		if k.copied == 0 {
			return errors.New("nothing was copied")
		}
		if k.v == nil {
			if err := k.open(); err != nil {
				return err
			}
		}
		// Range markers hide the first half, and leave holes.
		if err := cmp.Or(k.check(), k.change(make([]byte, 8<<20), 0, true), k.close()); err != nil {
			return err
		}
		c.runFor(3 * time.Second)
		c.restored = true
		c.Meta.Restore(backup)
		c.runFor(2 * time.Second)
		return cmp.Or(k.open(), k.check(), k.close(), c.quiesce(l), c.verify(l.w))
	})
}

// snapshotNow takes a snapshot of the volume that l uses, and returns its full name and its content.
func snapshotNow(c *Cluster, l *load) (name string, image []byte, err error) {
	z := &snapper{c: c, w: l.w}
	z.step()
	if !c.runUntil(recoveryLimit, func() bool { return z.taken == 1 }) {
		return "", nil, errors.New("no snapshot was taken")
	}
	if err := z.check(); err != nil {
		return "", nil, err
	}
	return "demo@" + z.shots[0].Name, z.shots[0].image, nil
}

// The parent of a clone is removed, and the replicas of both move, while the clone is used. The groups
// drop the parent only once the clone is flat.
func TestTheParentIsRemoved(t *testing.T) {
	o := small(95)
	o.VolumeBytes, o.AbsentAfter, o.Pause = 16<<20, time.Second, 100*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		of, image, err := snapshotNow(c, l)
		if err != nil {
			return err
		}
		k, err := c.clone(of, "clone", image)
		if err != nil {
			return err
		}
		store := c.Meta.Client()
		_, s, err := meta.FindSnapshot(c.ctx, store, of)
		if err := cmp.Or(err, meta.RemoveSnapshot(c.ctx, store, c.volume.ID, s.ID)); err != nil {
			return err
		}
		for i := range 60 {
			if i == 30 {
				c.nodes[c.World.Rand().IntN(len(c.nodes))].replace()
			}
			if err := k.step(); err != nil {
				return err
			}
			c.runFor(300 * time.Millisecond)
		}
		if err := cmp.Or(c.repaired(), k.close(), k.check(), k.flatten(k.step)); err != nil {
			return err
		}
		if !c.runUntil(recoveryLimit, func() bool {
			all, err := meta.GetSnapshots(c.ctx, store, c.volume.ID)
			return err == nil && len(all.Snapshots) == 0
		}) {
			return errors.New("progress: the parent stays after its last clone")
		}
		return cmp.Or(k.close(), k.check(), k.close(), c.quiesce(l), c.verify(l.w))
	})
}

// etcd comes back from a backup that has neither a clone nor its snapshot. The snapshot's volume is
// deleted at once, before any group has told of them.
func TestTheParentIsDeletedAfterARestore(t *testing.T) {
	o := small(97)
	o.VolumeBytes, o.Pause = 16<<20, 100*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		c.runFor(2 * time.Second)
		of, image, err := snapshotNow(c, l)
		if err != nil {
			return err
		}
		parent, err := c.clone(of, "parent", image)
		if err != nil {
			return err
		}
		if err := cmp.Or(parent.change(bytes.Repeat([]byte{7}, 1<<20), 0, false), parent.close()); err != nil {
			return err
		}
		c.runFor(10 * time.Second)
		backup := c.Meta.Backup()
		if err := cmp.Or(parent.open(), parent.snapshot("now"), parent.close()); err != nil {
			return err
		}
		k, err := c.clone("parent@now", "clone", parent.content)
		if err != nil {
			return err
		}
		if err := k.close(); err != nil {
			return err
		}
		c.restored = true
		c.Meta.Restore(backup)
		if _, err := meta.DeleteVolume(c.ctx, c.Meta.Client(), "parent"); err != nil {
			return err
		}
		c.runFor(20 * time.Second)
		if v, err := meta.GetVolume(c.ctx, c.Meta.Client(), parent.id); err != nil || v.State != meta.Ready {
			return fmt.Errorf("the parent of a clone is %q: %w", v.State, err)
		}
		return cmp.Or(k.check(), k.close(), c.quiesce(l), c.verify(l.w))
	})
}

// Two clones of a removed snapshot are used beside all faults. One is flattened, the other reverted.
func TestClonesBesideFaults(t *testing.T) {
	for n := range uint64(max(1, seeds(t)/50)) {
		o := options(101 + n)
		o.VolumeBytes, o.Writers, o.Pause = 8<<20, 2, 100*time.Millisecond
		t.Run(fmt.Sprint(o.Seed), func(t *testing.T) {
			script(t, o, func(c *Cluster, l *load) error {
				f := &faults{c: c, counts: map[string]int{}}
				defer func() { t.Log(counted(f.counts)) }()
				return clonesBeside(f, l)
			})
		})
	}
}

func clonesBeside(f *faults, l *load) error {
	c := f.c
	c.runFor(2 * time.Second)
	of, image, err := snapshotNow(c, l)
	if err != nil {
		return err
	}
	flat, err := c.clone(of, "flat", image)
	if err != nil {
		return err
	}
	back, err := c.clone(of, "back", image)
	if err != nil {
		return err
	}
	_, s, err := meta.FindSnapshot(c.ctx, c.Meta.Client(), of)
	if err := cmp.Or(err, meta.RemoveSnapshot(c.ctx, c.Meta.Client(), c.volume.ID, s.ID),
		back.snapshot("monday")); err != nil {
		return err
	}
	monday := bytes.Clone(back.content)
	steps := func() error {
		for range 15 {
			if err := cmp.Or(flat.step(), back.step()); err != nil {
				return err
			}
			c.runFor(30 * time.Millisecond)
		}
		return nil
	}
	for _, do := range []func() error{
		func() error { return flat.flatten(flat.step) },
		func() error { _, err := back.revert("back@monday", monday, func() error { return nil }); return err },
	} {
		if err := steps(); err != nil {
			return err
		}
		// Without an end, faults could keep an operation waiting forever.
		f.stopped = false
		f.begin()
		f.after(c.opt.Duration, f.heal)
		if err := cmp.Or(do(), steps()); err != nil {
			return err
		}
		c.runUntil(c.opt.Duration, func() bool { return f.stopped })
		if err := c.repaired(); err != nil {
			return err
		}
	}
	return cmp.Or(flat.close(), flat.check(), back.close(), back.check(), c.quiesce(l), c.verify(l.w))
}
