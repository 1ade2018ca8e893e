package sim

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
)

// maxAttempts limits how often an operation on a clone is tried. With attachPause between them, the attempts
// outlast the faults of a run.
const maxAttempts = 200

// errWrongData is wrapped by the error about a clone that differs from its model.
var errWrongData = errors.New("wrong data")

// cloned is a clone with one client, which knows what the clone must hold.
type cloned struct {
	c       *Cluster
	id      block.VolumeID
	size    int64
	content []byte
	g       *process
	a       *cluster.Attachment
	v       *gateway.Volume // nil while it is not attached
	// pause, if set, replaces attachPause before an attempt that follows no failure.
	pause time.Duration

	writes, zeros, reads, opened, copied int
}

// on runs start on the loop of the clone's gateway and waits for the answer. It returns false if the
// gateway crashed first.
func (k *cloned) on(start func(done func(error))) (ok bool, err error) {
	over := false
	g := k.g
	g.client.For(k.id).Loop().Post(func() {
		if g.seat.process == g { // a process that shuts down still runs, but the caller has moved on
			start(func(e error) { over, err = true, e })
		}
	})
	if !k.c.runUntil(recoveryLimit, func() bool { return over || g.seat.process != g }) {
		return false, fmt.Errorf("progress: an operation on a clone has no answer\n%s", k.c.state())
	}
	return over, err
}

func (k *cloned) wait(failed bool) {
	if failed {
		k.c.runFor(attachPause)
		return
	}
	k.c.runFor(cmp.Or(k.pause, attachPause))
}

// open attaches the clone to one of the gateways.
func (k *cloned) open() error {
	var ok bool
	var err error
	for attempt := range maxAttempts {
		k.wait(attempt > 0)
		if k.g = k.c.seats[k.c.World.Rand().IntN(len(k.c.seats))].process; k.g == nil {
			continue
		}
		g := k.g
		ok, err = k.on(func(done func(error)) {
			g.client.For(k.id).StartAttach(k.c.ctx, k.id, func(a *cluster.Attachment, err error) {
				if err == nil && g.seat.process == g {
					k.a, k.v = a, gateway.NewVolume(a.Loop(), a, g.cacheOf(a), nil)
				}
				done(err)
			})
		})
		if ok && err == nil && g.seat.process == g {
			k.opened++
			return nil
		}
		if err := k.afterRestore(err); err != nil {
			return err
		}
	}
	return fmt.Errorf("progress: a clone cannot be attached: %w", err)
}

// afterRestore does what an operator would do about a failed attempt after a restore of the metadata: the backup
// may have the volume in the trash.
func (k *cloned) afterRestore(failed error) error {
	if k.c.restored && errors.Is(failed, block.NotFound) {
		if err := k.untrash(); !errors.Is(err, block.NotFound) { // the groups may yet report a missing volume
			return err
		}
	}
	return nil
}

// close gives the clone back, unless its gateway has crashed.
func (k *cloned) close() (err error) {
	if v := k.v; v != nil && k.g.seat.process == k.g {
		if _, err = k.on(v.Detach); errors.Is(err, block.Unavailable) {
			err = nil // the owner key goes later
		}
	}
	k.v = nil
	return err
}

// read compares a range of the clone. After a change without an answer, each sector may hold what it
// held before, or other.
func (k *cloned) read(off, n int64, other []byte) error {
	var failed error
	for range maxAttempts {
		if k.v == nil {
			if err := k.open(); err != nil {
				return err
			}
		}
		var got []byte
		ok, err := k.on(func(done func(error)) {
			k.v.ReadAsync(k.c.ctx, off, int(n), func(p []byte, err error) { got = p; done(err) })
		})
		if !ok || err != nil {
			failed = err
			if err := k.close(); err != nil {
				return err
			}
			continue
		}
		k.reads++
		for at := int64(0); at < n; at += stamp.SectorBytes {
			is, want := got[at:][:stamp.SectorBytes], k.content[off+at:][:stamp.SectorBytes]
			if other != nil && bytes.Equal(is, other[at:][:stamp.SectorBytes]) {
				copy(want, is)
			}
			if !bytes.Equal(is, want) {
				return fmt.Errorf("%w: volume %v holds %x at %d, and not %x", errWrongData, k.id, is[:8], off+at,
					want[:8])
			}
		}
		return nil
	}
	return fmt.Errorf("progress: a clone cannot be read: %w", failed)
}

// change writes p at off, or zeros if zero is set.
func (k *cloned) change(p []byte, off int64, zero bool) error {
	ok, err := k.on(func(done func(error)) {
		if zero {
			k.v.ZeroAsync(k.c.ctx, off, int64(len(p)), done)
		} else {
			k.v.WriteAsync(k.c.ctx, p, off, done)
		}
	})
	if ok && err == nil {
		copy(k.content[off:], p)
		return nil
	}
	return cmp.Or(k.close(), k.read(off, int64(len(p)), p))
}

// snapshot takes a snapshot of the clone, which is attached.
func (k *cloned) snapshot(name string) error {
	_, err := k.on(func(done func(error)) {
		want := meta.Snapshot{ID: k.c.uuid(), Name: name}
		k.a.StartSnapshot(k.c.ctx, want, func(_ meta.Snapshot, err error) { done(err) })
	})
	return err
}

// step does something at random.
func (k *cloned) step() error {
	r := k.c.World.Rand()
	if k.v == nil {
		if err := k.open(); err != nil {
			return err
		}
	}
	sectors := k.size / stamp.SectorBytes
	n := 1 + r.Int64N(300)
	from := r.Int64N(sectors - n)
	switch r.IntN(10) {
	case 0: // whole chunks
		chunks := k.size / block.ChunkBytes
		first := r.Int64N(chunks)
		k.zeros++
		return k.change(make([]byte, (1+r.Int64N(chunks-first))*block.ChunkBytes), first*block.ChunkBytes, true)
	case 1, 2:
		k.zeros++
		return k.change(make([]byte, n*stamp.SectorBytes), from*stamp.SectorBytes, true)
	case 3, 4, 5:
		k.writes++
		data := bytes.Repeat([]byte{byte(1 + r.IntN(255))}, int(n*stamp.SectorBytes))
		return k.change(data, from*stamp.SectorBytes, false)
	case 6:
		return k.close()
	}
	return k.read(from*stamp.SectorBytes, n*stamp.SectorBytes, nil)
}

// readAll compares the whole clone.
func (k *cloned) readAll() error {
	for off := int64(0); off < k.size; off += 1 << 20 {
		if err := k.read(off, min(1<<20, k.size-off), nil); err != nil {
			return err
		}
	}
	return nil
}

// revertStep takes the shortest step of a revert, at any gateway. ok is false if it has failed.
func (k *cloned) revertStep(to string) (step cluster.Reverted, ok bool, err error) {
	c := k.c
	_, s, err := meta.FindSnapshot(c.ctx, c.Meta.Client(), to)
	if k.g = c.seats[c.World.Rand().IntN(len(c.seats))].process; k.g == nil || err != nil {
		return step, false, err
	}
	ok, err = k.on(func(done func(error)) {
		k.g.client.For(k.id).StartRevert(c.ctx, k.id, cluster.Revert{To: s, Keep: meta.Snapshot{ID: c.uuid()}},
			func(r cluster.Reverted, err error) { step = r; done(err) })
	})
	return step, ok && err == nil, err
}

// revert reverts the volume to a snapshot with that content, and returns the name of the snapshot that
// keeps its present state. It calls between before each step.
func (k *cloned) revert(to string, content []byte, between func() error) (kept string, err error) {
	if err := k.close(); err != nil {
		return "", err
	}
	for range maxAttempts {
		k.wait(err != nil)
		if err := between(); err != nil {
			return "", err
		}
		step, ok, failed := k.revertStep(to)
		if err = failed; ok && step.DoneBytes == step.SizeBytes {
			k.content = bytes.Clone(content)
			return step.Kept, nil
		}
		if err := k.afterRestore(err); err != nil {
			return "", err
		}
	}
	return "", fmt.Errorf("progress: a revert does not end: %w", err)
}

// flatten takes the shortest steps of a flatten, and then ends the tie. It calls between after each step.
func (k *cloned) flatten(between func() error) error {
	c := k.c
	var failed error
	next, failures := int64(0), 0
	for failures < maxAttempts {
		v, err := k.record()
		if err != nil || v.Parent == nil {
			return err
		}
		if err := k.attached(); err != nil {
			return err
		}
		client, volume, end := k.g.client.For(k.id), k.v, v.Parent.SizeBytes
		var step cluster.Flattened
		ok, err := k.on(func(done func(error)) {
			client.StartFlatten(c.ctx, k.id, cluster.Flatten{From: next, End: end, Rewrite: volume.RewriteAsync},
				func(got cluster.Flattened, err error) { step = got; done(err) })
		})
		if ok && err == nil {
			next, k.copied = step.Next, k.copied+int(step.CopiedBytes)
			if next < end {
				if err := between(); err != nil {
					return err
				}
				continue
			}
			ok, err = k.on(func(done func(error)) {
				client.StartSettings(c.ctx, k.id, cluster.Settings{Flat: true},
					func(_ meta.VolumeMeta, err error) { done(err) })
			})
		}
		if ok && (err == nil || errors.Is(err, block.NoSpace)) {
			return err
		}
		failed, failures = err, failures+1
		if err := k.close(); err != nil {
			return err
		}
	}
	return fmt.Errorf("progress: a flatten does not end: %w", failed)
}

// attached attaches the clone, unless a living gateway has it.
func (k *cloned) attached() error {
	if k.v != nil && k.g.seat.process == k.g {
		return nil
	}
	return k.open()
}

// catalog runs work on the metadata store, and repeats it while the store is away.
func (c *Cluster) catalog(work func(meta.Store) error) (err error) {
	for range maxAttempts {
		if err = work(c.Meta.Client()); !errors.Is(err, block.Unavailable) {
			break
		}
		c.runFor(attachPause)
	}
	return err
}

// record returns the clone's record in the metadata store.
func (k *cloned) record() (v meta.VolumeMeta, err error) {
	err = k.c.catalog(func(s meta.Store) error {
		v, err = meta.GetVolume(k.c.ctx, s, k.id)
		return err
	})
	return v, err
}
