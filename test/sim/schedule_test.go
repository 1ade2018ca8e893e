package sim

import (
	"bytes"
	"cmp"
	"fmt"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// A volume without an owner is attached for a scheduled snapshot. The next one is due unless that attachment
// has ended in order, without a change.
func TestScheduleAfterAnAttachmentForASnapshot(t *testing.T) {
	withClone(t, 95, func(k *cloned) error {
		c, store := k.c, k.c.Meta.Client()
		err := meta.SetSchedule(c.ctx, store, k.id, meta.Schedule{{Every: "daily", Keep: 7}}, time.Time{})
		if err := cmp.Or(err, k.close()); err != nil {
			return err
		}
		day := time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)
		due := func() ([]meta.Snapshot, error) {
			day = day.AddDate(0, 0, 1)
			v, err := meta.GetVolume(c.ctx, store, k.id)
			all, failed := meta.GetSnapshots(c.ctx, store, k.id)
			return all.Due(v, false, day), cmp.Or(err, failed)
		}
		write := func() error { return k.change(bytes.Repeat([]byte{1}, block.Size), 0, false) }
		next, err := due()
		if err != nil {
			return err
		}
		for _, then := range []struct {
			what string
			do   func() error
			due  int
		}{
			{"a write", write, 1},
			{"a trim", func() error { return k.change(make([]byte, block.ChunkBytes), 0, true) }, 1},
			{"a grow", func() error { return k.grow(block.Size) }, 1},
			{"a write and a crash", func() error { defer k.g.seat.crash(100 * time.Millisecond); return write() }, 1},
			{"a read", func() error { return k.read(0, block.Size, nil) }, 0},
		} {
			if err := k.open(); err != nil {
				return err
			}
			next[0].ID = c.uuid()
			_, err := k.on(func(done func(error)) {
				k.a.StartSnapshot(c.ctx, next[0], func(_ meta.Snapshot, err error) { done(err) })
			})
			if err := cmp.Or(err, then.do(), k.close()); err != nil {
				return err
			}
			if next, err = due(); err != nil || len(next) != then.due {
				return fmt.Errorf("after %s, %d snapshots are due, not %d: %v", then.what, len(next), then.due, err)
			}
		}
		return nil
	})
}

// Clients that only read leave a volume idle, whether they stay or come and go. So do snapshots on request.
func TestScheduleOfAVolumeThatIsOnlyRead(t *testing.T) {
	withClone(t, 96, func(k *cloned) error {
		c, store := k.c, k.c.Meta.Client()
		take := func(name, plan string) error {
			one := meta.Snapshot{ID: c.uuid(), Name: name, Plan: plan}
			_, err := k.on(func(done func(error)) {
				k.a.StartSnapshot(c.ctx, one, func(_ meta.Snapshot, err error) { done(err) })
			})
			return err
		}
		write := func() error { return k.change(bytes.Repeat([]byte{1}, block.Size), 0, false) }
		read := func() error { return k.read(0, block.Size, nil) }
		again := func() error { return cmp.Or(k.close(), k.open()) }
		for _, then := range []struct {
			what string
			do   func() error
			idle bool
		}{
			{"a write and a snapshot", func() error { return cmp.Or(write(), take("first", "daily")) }, true},
			{"a read", read, true},
			{"another client", func() error { return cmp.Or(again(), read()) }, true},
			{"a snapshot on request", func() error { return cmp.Or(take("mine", ""), again()) }, true},
			{"a write", write, false},
			{"a write and a snapshot on request", func() error { return take("yours", "") }, false},
			{"a client that wrote", again, false},
			{"the next snapshot", func() error { return take("second", "daily") }, true},
		} {
			if err := then.do(); err != nil {
				return err
			}
			all, err := meta.GetSnapshots(c.ctx, store, k.id)
			idle := false
			_, failed := k.on(func(done func(error)) {
				idle = k.g.client.For(k.id).Idle(k.id, all.Readable())
				done(nil)
			})
			if err := cmp.Or(err, failed); err != nil || idle != then.idle {
				return fmt.Errorf("after %s, the volume is idle: %v; %v", then.what, idle, err)
			}
		}
		return nil
	})
}
