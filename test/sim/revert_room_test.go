package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

const mib = 1 << 20

// withHalves runs f with a volume "vm" of 32 MiB that is no clone and is detached. Its snapshot monday has data in the
// first half only, and the volume in the second half only.
func withHalves(t *testing.T, seed uint64, f func(k *cloned, monday meta.Snapshot) error) {
	withClone(t, seed, func(k *cloned) error {
		half := func(b byte, off int64) error {
			return cmp.Or(k.change(make([]byte, k.size), 0, true),
				k.change(bytes.Repeat([]byte{b}, 16*mib), off, false))
		}
		if err := cmp.Or(k.flatten(func() error { return nil }), k.close(), k.open(), k.grow(32*mib-k.size), half(1, 0),
			k.snapshot("monday"), half(2, 16*mib), k.close()); err != nil {
			return err
		}
		_, monday, err := meta.FindSnapshot(k.c.ctx, k.c.Meta.Client(), "vm@monday")
		if err != nil {
			return err
		}
		return f(k, monday)
	})
}

// order takes the shortest step of a revert.
func (k *cloned) order(order cluster.Revert) (step cluster.Reverted, err error) {
	order.Keep.ID = k.c.uuid()
	_, err = k.on(func(done func(error)) {
		k.g.client.For(k.id).StartRevert(k.c.ctx, k.id, order,
			func(r cluster.Reverted, err error) { step = r; done(err) })
	})
	return step, err
}

// A revert knows its cost before it begins, and at no time holds the data of both states (O5).
func TestRevertTrimsBeforeItCopies(t *testing.T) {
	withHalves(t, 95, func(k *cloned, monday meta.Snapshot) error {
		var cost cluster.Cost
		added := int64(0)
		order := cluster.Revert{To: monday, Admit: func(c cluster.Cost) error {
			cost, added = c, 0
			for _, bytes := range c.Added {
				added += bytes
			}
			return nil
		}}
		var step cluster.Reverted
		for n := 0; step.CopiedBytes == 0; n++ {
			var err error
			if step, err = k.order(order); err != nil || n == 20 {
				return fmt.Errorf("step %d copies nothing: %v", n, err)
			}
		}
		if cost.Written != 16*mib || cost.Fresh != 16*mib || cost.Untouched != 0 || added != 16*mib {
			return fmt.Errorf("the cost is %+v", cost)
		}
		// What is copied already needs no room again.
		refusal := block.Errorf(block.NoSpace, "no room")
		admit := order.Admit
		order.Admit = func(c cluster.Cost) error { return cmp.Or(admit(c), refusal) }
		if _, err := k.order(order); !errors.Is(err, refusal) || added != 16*mib-step.CopiedBytes {
			return fmt.Errorf("after %+v, the rest costs %d: %v", step, added, err)
		}
		if _, err := k.order(cluster.Revert{Abandon: true}); err != nil {
			return err
		}
		clear(k.content)
		copy(k.content, bytes.Repeat([]byte{1}, int(step.DoneBytes)))
		if err := k.check(); err != nil {
			return fmt.Errorf("the revert has copied before it has trimmed: %w", err)
		}
		return nil
	})
}

// A revert that is refused leaves a volume that has shrunk as it is: for lack of room, and if its snapshot is
// removed at the last moment.
func TestRefusedRevertChangesNothing(t *testing.T) {
	withHalves(t, 94, func(k *cloned, monday meta.Snapshot) error {
		c := k.c
		k.size, k.content = 20*mib, k.content[:20*mib]
		if _, err := k.on(func(done func(error)) {
			k.g.client.For(k.id).StartSettings(c.ctx, k.id, cluster.Settings{SizeBytes: k.size, Shrink: true},
				func(_ meta.VolumeMeta, err error) { done(err) })
		}); err != nil {
			return err
		}
		ready := func() (names []string) {
			all, _ := meta.GetSnapshots(c.ctx, c.Meta.Client(), k.id)
			for _, one := range all.Snapshots {
				if !one.Removed() {
					names = append(names, one.Name)
				}
			}
			return names
		}
		unchanged := func(snapshots ...string) error {
			v, err := meta.GetVolume(c.ctx, c.Meta.Client(), k.id)
			if err != nil || v.SizeBytes != k.size || v.Revert != nil || !slices.Equal(ready(), snapshots) {
				return fmt.Errorf("a refused revert has changed the volume: %+v, %v, %v", v, ready(), err)
			}
			return cmp.Or(k.check(), k.close())
		}
		refusal := block.Errorf(block.NoSpace, "no room")
		if _, err := k.order(cluster.Revert{To: monday,
			Admit: func(cluster.Cost) error { return refusal }}); !errors.Is(err, refusal) {
			return fmt.Errorf("a revert without room: %v", err)
		}
		if err := unchanged("monday"); err != nil {
			return err
		}

		var ended error
		k.g.loop.Post(func() {
			k.g.client.For(k.id).StartRevert(c.ctx, k.id, cluster.Revert{To: monday, Keep: meta.Snapshot{ID: c.uuid()}},
				func(_ cluster.Reverted, err error) { ended = cmp.Or(err, errors.New("it has begun")) })
		})
		c.runUntil(recoveryLimit, func() bool { return len(ready()) == 2 })
		if err := meta.RemoveSnapshot(c.ctx, c.Meta.Client(), k.id, monday.ID); err != nil {
			return err
		}
		if c.runUntil(recoveryLimit, func() bool { return ended != nil }); !errors.Is(ended, block.NotFound) {
			return fmt.Errorf("a revert to a snapshot that was just removed: %v", ended)
		}
		return unchanged()
	})
}

// The check before a clone notices a snapshot that only a restored etcd lists.
func TestCheckOfADroppedSnapshot(t *testing.T) {
	withClone(t, 93, func(k *cloned) error {
		c, s := k.c, k.c.Meta.Client()
		if err := cmp.Or(k.snapshot("monday"), k.close()); err != nil {
			return err
		}
		v, monday, err := meta.FindSnapshot(c.ctx, s, "vm@monday")
		if err != nil {
			return err
		}
		ancestors, err := meta.Ancestors(c.ctx, s, v)
		check := func() error {
			_, err := k.on(func(done func(error)) {
				k.g.client.For(k.id).StartCheckSnapshot(c.ctx, v, monday, ancestors,
					[]cluster.Range{{Offset: mib, Bytes: mib}}, done)
			})
			return err
		}
		backup := c.Meta.Backup()
		if err := cmp.Or(err, check(), meta.RemoveSnapshot(c.ctx, s, k.id, monday.ID)); err != nil {
			return err
		}
		c.runUntil(recoveryLimit, func() bool {
			all, err := meta.GetSnapshots(c.ctx, s, k.id)
			return err == nil && len(all.Snapshots) == 0
		})
		c.restored = true
		c.Meta.Restore(backup)
		c.runFor(time.Second)
		if err := check(); !errors.Is(err, block.NotFound) {
			return fmt.Errorf("a dropped snapshot passes for readable: %v", err)
		}
		return nil
	})
}
