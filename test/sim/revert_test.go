package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// refused checks that no client gets the volume.
func (k *cloned) refused() error {
	k.g = k.c.seats[0].process
	_, err := k.on(func(done func(error)) {
		k.g.client.For(k.id).StartAttach(k.c.ctx, k.id, func(_ *cluster.Attachment, err error) { done(err) })
	})
	if !errors.Is(err, meta.ErrReverting) {
		return fmt.Errorf("a half-reverted volume is attached, or refused for another reason: %v", err)
	}
	return nil
}

// A clone is reverted, and then the same volume without a parent. Gateways crash in the middle, and etcd
// comes back from a backup that knows nothing of the revert. Nobody gets the volume until it is whole.
func TestRevert(t *testing.T) {
	for _, flat := range []bool{false, true} {
		o := small(99)
		o.VolumeBytes, o.Writers, o.Pause = 24<<20, 2, 200*time.Millisecond
		script(t, o, func(c *Cluster, l *load) error {
			c.runFor(2 * time.Second)
			of, image, err := snapshotNow(c, l)
			if err != nil {
				return err
			}
			k, err := c.clone(of, "vm", image)
			if err == nil && flat {
				err = k.flatten(func() error { return nil })
			}
			if err != nil {
				return err
			}
			return cmp.Or(k.revertThroughFaults(), c.quiesce(l), c.verify(l.w))
		})
	}
}

func (k *cloned) revertThroughFaults() error {
	c := k.c
	use := func(fill byte) error {
		for range 8 {
			if err := k.step(); err != nil {
				return err
			}
		}
		if err := cmp.Or(k.close(), k.open()); err != nil {
			return err
		}
		for off := int64(fill) << 20; off < k.size; off += 2 << 20 {
			if err := k.change(bytes.Repeat([]byte{fill}, 1<<20), off, false); err != nil {
				return err
			}
		}
		return nil
	}
	if err := cmp.Or(use(1), k.snapshot("monday")); err != nil {
		return err
	}
	monday := bytes.Clone(k.content)
	if err := cmp.Or(k.change(make([]byte, k.size), 0, true), use(2), k.close()); err != nil {
		return err
	}
	friday, backup := bytes.Clone(k.content), c.Meta.Backup()

	step, ok, err := k.revertStep("vm@monday")
	if !ok || step.DoneBytes == step.SizeBytes {
		return fmt.Errorf("the first step ends with %+v, %v", step, err)
	}
	if err := k.refused(); err != nil {
		return err
	}
	c.restored = true
	c.Meta.Restore(backup)
	if err := k.refused(); err != nil { // at once, before a node has corrected the store
		return err
	}
	crashes := 0
	kept, err := k.revert("vm@monday", monday, func() error {
		if crashes++; crashes <= 6 {
			c.World.At(c.World.Now().Add(time.Duration(crashes)*5*time.Millisecond), func() {
				if g := k.g; g != nil && g.seat.process == g {
					g.seat.crash(100 * time.Millisecond)
				}
			})
		}
		return nil
	})
	if err != nil {
		return err
	}
	c.runFor(time.Second)
	if err := cmp.Or(k.check(), k.close()); err != nil {
		return err
	}
	if kept != "before-revert-2" {
		return fmt.Errorf("the state before is kept as %q", kept)
	}

	// The restored etcd has its own name for that snapshot. A revert to it is undone halfway, then repeated.
	if _, ok, err := k.revertStep("vm@recovered-2"); !ok {
		return err
	}
	for _, to := range []struct {
		name    string
		content []byte
	}{{"vm@monday", monday}, {"vm@recovered-2", friday}} {
		if _, err := k.revert(to.name, to.content, func() error { return nil }); err != nil {
			return err
		}
		if err := k.check(); err != nil {
			return err
		}
	}
	_, _, err = k.revertStep("vm@monday")
	if !errors.Is(err, block.Busy) {
		return fmt.Errorf("a volume in use is reverted: %v", err)
	}
	return nil
}

// A revert to a snapshot that only a restored etcd lists fails, and leaves the volume usable. So does one
// that the operator gives up.
func TestRevertThatCannotEnd(t *testing.T) {
	o := small(98)
	o.VolumeBytes, o.Writers, o.Pause = 24<<20, 2, 200*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		of, image, err := snapshotNow(c, l)
		if err != nil {
			return err
		}
		k, err := c.clone(of, "vm", image)
		if err != nil {
			return err
		}
		fill := func(b byte) error { return k.change(bytes.Repeat([]byte{b}, int(k.size)), 0, false) }
		err = cmp.Or(k.close(), k.open(), fill(1), k.snapshot("sunday"), k.snapshot("monday"), fill(2), k.close())
		if err != nil {
			return err
		}
		backup := c.Meta.Backup()
		_, sunday, err := meta.FindSnapshot(c.ctx, c.Meta.Client(), "vm@sunday")
		if err := cmp.Or(err, meta.RemoveSnapshot(c.ctx, c.Meta.Client(), k.id, sunday.ID)); err != nil {
			return err
		}
		if !c.runUntil(recoveryLimit, func() bool {
			all, err := meta.GetSnapshots(c.ctx, c.Meta.Client(), k.id)
			return err == nil && len(all.Snapshots) == 1
		}) {
			return errors.New("progress: a snapshot is not dropped")
		}
		c.restored = true
		c.Meta.Restore(backup)
		c.runFor(5 * time.Second)
		if step, ok, err := k.revertStep("vm@sunday"); !errors.Is(err, block.NotFound) {
			return fmt.Errorf("a revert to a dropped snapshot: %+v, %v, %v", step, ok, err)
		}
		if err := cmp.Or(k.check(), k.close()); err != nil {
			return err
		}

		if step, ok, err := k.revertStep("vm@monday"); !ok || step.DoneBytes == step.SizeBytes {
			return fmt.Errorf("the first step ends with %+v, %v", step, err)
		}
		if err := k.refused(); err != nil {
			return err
		}
		_, err = k.on(func(done func(error)) {
			k.g.client.For(k.id).StartRevert(c.ctx, k.id, cluster.Revert{Abandon: true},
				func(_ cluster.Reverted, err error) { done(err) })
		})
		return cmp.Or(err, k.open())
	})
}

// withClone runs f with a small clone "vm", which is attached.
func withClone(t *testing.T, seed uint64, f func(k *cloned) error) {
	o := small(seed)
	o.VolumeBytes, o.Writers, o.Pause = 8<<20, 1, 500*time.Millisecond
	script(t, o, func(c *Cluster, l *load) error {
		of, image, err := snapshotNow(c, l)
		if err != nil {
			return err
		}
		k, err := c.clone(of, "vm", image)
		if err != nil {
			return err
		}
		return f(k)
	})
}

// grow adds n bytes to the clone, which is attached.
func (k *cloned) grow(n int64) error {
	k.size, k.content = k.size+n, append(k.content, make([]byte, n)...)
	_, err := k.on(func(done func(error)) {
		k.a.StartSettings(k.c.ctx, cluster.Settings{SizeBytes: k.size},
			func(_ meta.VolumeMeta, err error) { done(err) })
	})
	return err
}

// A snapshot ends in the middle of a block that holds data. That block is unchanged at the first revert. Before
// the second one, the volume grows and the rest of the block is written. Then a clone of the snapshot is flattened.
func TestRevertToASizeWithinABlock(t *testing.T) {
	withClone(t, 97, func(k *cloned) error {
		fill := func(b byte, off int64) error { return k.change(bytes.Repeat([]byte{b}, 1024), off, false) }
		last, nothing := k.size, func() error { return nil }
		if err := cmp.Or(k.grow(1024), fill(1, last), k.snapshot("monday")); err != nil {
			return err
		}
		monday := bytes.Clone(k.content)
		if err := fill(2, 0); err != nil {
			return err
		}
		if _, err := k.revert("vm@monday", monday, nothing); err != nil {
			return err
		}
		if err := cmp.Or(k.check(), k.grow(2*block.Size-1024), fill(3, last+1024)); err != nil {
			return err
		}
		grown := append(bytes.Clone(monday), make([]byte, 2*block.Size-1024)...)
		if _, err := k.revert("vm@monday", grown, nothing); err != nil {
			return err
		}
		if err := k.check(); err != nil {
			return err
		}
		flat, err := k.c.clone("vm@monday", "flat", monday)
		if err != nil {
			return err
		}
		return cmp.Or(flat.flatten(nothing), flat.check())
	})
}

// A snapshot is removed after a revert has looked it up. The revert fails, and leaves the volume as it was.
func TestRevertToASnapshotJustRemoved(t *testing.T) {
	withClone(t, 96, func(k *cloned) error {
		c := k.c
		if err := k.snapshot("monday"); err != nil {
			return err
		}
		if _, err := c.clone("vm@monday", "other", k.content); err != nil { // keeps the snapshot readable
			return err
		}
		_, monday, err := meta.FindSnapshot(c.ctx, c.Meta.Client(), "vm@monday")
		if err := cmp.Or(err, k.change(bytes.Repeat([]byte{1}, block.Size), 0, false), k.close(),
			meta.RemoveSnapshot(c.ctx, c.Meta.Client(), k.id, monday.ID)); err != nil {
			return err
		}
		_, err = k.on(func(done func(error)) {
			k.g.client.For(k.id).StartRevert(c.ctx, k.id, cluster.Revert{To: monday, Keep: meta.Snapshot{ID: c.uuid()}},
				func(_ cluster.Reverted, err error) { done(err) })
		})
		if !errors.Is(err, block.NotFound) {
			return fmt.Errorf("a revert to a removed snapshot: %v", err)
		}
		return k.check()
	})
}
