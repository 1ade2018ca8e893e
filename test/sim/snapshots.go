package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/test/stamp"
)

// keptSnapshots is how many snapshots exist at most. Their data must fit on a small disk.
const keptSnapshots = 3

// snapper takes, reads and removes snapshots of the volume under load.
type snapper struct {
	c       *Cluster
	w       *workload
	pause   time.Duration // the longest pause between two steps; 0 means 500 ms
	stopped bool
	fault   error

	shots   []*shot
	pending *stamp.Cut // checks the snapshot in progress, which the attachment snapper.by is taking
	by      *attachment
	reader  *shotReader

	asked, taken, read, removed int
	longest                     time.Duration
	// listed counts the blocks that were reported as changed between two snapshots. differing counts the blocks
	// whose content really differs.
	listed, differing int
}

// shot is a snapshot that was taken successfully.
type shot struct {
	meta.Snapshot
	cut   *stamp.Cut
	image []byte // the content; nil until it has been read
}

func (z *snapper) later() {
	c := z.c
	most := cmp.Or(z.pause, 500*time.Millisecond)
	pause := most/10 + time.Duration(c.World.Rand().Int64N(int64(most)))
	c.World.At(c.World.Now().Add(pause), func() {
		if z.stopped {
			return
		}
		z.step()
		z.later()
	})
}

func (z *snapper) step() {
	c := z.c
	if z.pending != nil && z.by.over { // its process may have died
		z.pending.Cancel()
		z.pending = nil
	}
	if a := c.attached(); a != nil && z.pending == nil && len(z.shots) < keptSnapshots {
		z.asked++
		want := meta.Snapshot{ID: c.uuid(), Name: fmt.Sprintf("s%d", z.asked), Created: int64(z.asked)}
		a.loop.Post(func() { z.take(a, want) })
		return
	}
	if len(z.shots) == 0 {
		return
	}
	i := c.World.Rand().IntN(len(z.shots))
	if len(z.shots) == 1 || c.World.Rand().IntN(2) == 0 {
		if z.reader == nil || z.reader.dead() {
			z.reader = c.readShot(c.seats[c.World.Rand().IntN(2)], z.shots[i])
		}
		return
	}
	if z.reader == nil || z.reader.shot != z.shots[i] {
		z.remove(i)
	}
}

func (z *snapper) remove(i int) {
	s := z.shots[i]
	z.shots = append(z.shots[:i:i], z.shots[i+1:]...)
	s.cut.Cancel()
	z.removed++
	z.c.removeShot(s)
}

func (z *snapper) take(a *attachment, want meta.Snapshot) {
	c := z.c
	cut, began := z.w.history.BeginCut(), c.World.Now()
	z.pending, z.by = cut, a
	start := a.att.StartSnapshot
	if c.World.Rand().IntN(3) == 0 {
		start = a.takeHeld
	}
	start(c.ctx, want, func(s meta.Snapshot, err error) {
		took := c.World.Now().Sub(began)
		c.logf("%s: snapshot %s of generation %d after %v: %v", a.seat.name, s.Name, s.Generation, took, err)
		if z.pending != cut {
			return
		}
		z.pending = nil
		if err != nil {
			cut.Cancel()
			return
		}
		cut.Fix()
		z.taken++
		z.longest = max(z.longest, took)
		z.shots = append(z.shots, &shot{Snapshot: s, cut: cut})
	})
}

// takeHeld takes a snapshot as a set of one volume. New changes are held until the metadata store has recorded
// the snapshot.
func (a *attachment) takeHeld(ctx context.Context, want meta.Snapshot, done func(meta.Snapshot, error)) {
	cluster.TakeSet(&setOwner{attachment: a, ctx: ctx}, []block.VolumeID{a.att.Volume().ID}, []meta.Snapshot{want},
		func(taken []meta.Snapshot, err error) {
			if err == nil {
				want = taken[0]
			}
			done(want, err)
		})
}

// setOwner implements cluster.SetOwners for the volume under load.
type setOwner struct {
	*attachment
	ctx  context.Context
	held *cluster.Held
}

func (o *setOwner) Hold(done func([]cluster.Hold, error)) {
	o.client.StartHold(o.att.Volume().ID, func(h *cluster.Held, err error) {
		if o.held = h; err != nil {
			done(nil, err)
			return
		}
		done([]cluster.Hold{h.Hold}, nil)
	})
}

func (o *setOwner) Take(next []block.Generation, done func(error)) { o.held.Take(o.ctx, next[0], done) }

func (o *setOwner) Release(done func()) {
	if o.held != nil {
		o.held.Release()
	}
	done()
}

func (o *setOwner) Catalog(work func(context.Context, meta.Store) error, done func(error)) {
	var err error
	o.loop.Do(loop.Meta, func() { err = work(o.ctx, o.meta) }, func() { done(err) })
}

// Abandon ignores a failure, after which the next snapshot or owner cleans up.
func (o *setOwner) Abandon(set []meta.Member, done func()) {
	o.Catalog(func(ctx context.Context, s meta.Store) error { return meta.AbandonSet(ctx, s, set) },
		func(error) { done() })
}

// removeShot removes a snapshot as `firn snapshot rm` does. The snapshot may be missing if the metadata
// were restored from a backup.
func (c *Cluster) removeShot(s *shot) {
	err := meta.RemoveSnapshot(c.ctx, c.Meta.Client(), c.volume.ID, s.ID)
	switch {
	case errors.Is(err, block.Unavailable):
		c.World.At(c.World.Now().Add(attachPause), func() { c.removeShot(s) })
	case err != nil && !c.restored:
		c.fail(fmt.Errorf("remove snapshot %s: %w", s.Name, err))
	}
}

// shotReader reads a snapshot through the cache of a gateway, which need not have the volume.
type shotReader struct {
	c    *Cluster
	seat *seat
	by   *process
	shot *shot
	over bool
	err  error
}

// dead reports whether the reader has finished or its process has died.
func (r *shotReader) dead() bool { return r.over || r.seat.process != r.by }

func (c *Cluster) readShot(at *seat, s *shot) *shotReader {
	r := &shotReader{c: c, seat: at, by: at.process, shot: s}
	if r.by == nil {
		r.over = true
		return r
	}
	r.by.beside.Loop().Post(func() {
		a := r.by.beside.OpenSnapshot(c.volume, s.Snapshot)
		v := gateway.NewVolume(a.Loop(), a, r.by.cache.For(a.Loop(), a.Loop(), a), nil)
		image := make([]byte, 0, min(sizes[0], s.SizeBytes))
		end := func(err error) {
			if err == nil {
				err = s.cut.Check(image)
				s.image = image
			}
			v.Detach(func(error) { r.over, r.err = true, err })
		}
		var next func()
		next = func() {
			if len(image) == cap(image) {
				end(nil)
				return
			}
			v.ReadAsync(c.ctx, int64(len(image)), min(1<<20, cap(image)-len(image)), func(p []byte, err error) {
				if err != nil {
					end(err)
					return
				}
				image = append(image, p...)
				next()
			})
		}
		next()
	})
	return r
}

// judge returns the fault that a reader found.
func (z *snapper) judge(r *shotReader) error {
	switch {
	case r.err == nil:
		z.read++
		return nil
	case z.c.restored && errors.Is(r.err, block.NotFound):
		return nil // the metadata backup was made while the snapshot was being taken
	}
	return fmt.Errorf("snapshot %s of generation %d, read at %s: %w", r.shot.Name, r.shot.Generation, r.seat.name,
		r.err)
}

// ended collects the result of the background snapshot reader, if it has finished, and returns the first
// fault.
func (z *snapper) ended() error {
	if r := z.reader; r != nil && r.over && z.fault == nil {
		z.reader, z.fault = nil, z.judge(r)
	}
	return z.fault
}

// check reads every snapshot through the gateway that does not have the volume.
func (z *snapper) check() error {
	for _, s := range z.shots {
		var r *shotReader
		done := func() bool {
			if _, other := z.c.owner(); r == nil || r.by == nil || !r.over && r.dead() {
				r = z.c.readShot(other, s)
			}
			return r.over && r.by != nil
		}
		if !z.c.runUntil(recoveryLimit, done) {
			return fmt.Errorf("progress: snapshot %s cannot be read within %v\n%s", s.Name, recoveryLimit, z.c.state())
		}
		if err := z.judge(r); err != nil {
			return err
		}
	}
	if err := z.checkChanges(); err != nil {
		return err
	}
	return z.c.checkGenerations()
}

// checkGenerations checks that the catalog lists every older generation that a group keeps.
// Nothing would ever remove an unlisted generation.
func (c *Cluster) checkGenerations() error {
	unlisted := func() (out []block.Generation) {
		listed, err := meta.GetSnapshots(c.ctx, c.Meta.Client(), c.volume.ID)
		if err != nil {
			return []block.Generation{0}
		}
		for _, s := range c.nodes {
			s.ifUp(func() {
				for _, g := range s.node.Generations(c.volume.ID) {
					if !slices.ContainsFunc(listed.Snapshots,
						func(one meta.Snapshot) bool { return one.Generation == g }) {
						out = append(out, g)
					}
				}
			})
		}
		return out
	}
	if !c.runUntil(settleLimit, func() bool { return len(unlisted()) == 0 }) {
		return fmt.Errorf("generations %v are kept, and the catalog does not list them", unlisted())
	}
	return nil
}
