package sim

import (
	"errors"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/stamp"
)

// sizes are the sizes of the volume under load. The part that a shrink cuts off must read as zero
// when the volume grows again.
var sizes = []int64{20 << 20, 24 << 20, 25<<20 + 4096, 32 << 20}

const largestVolume = 32 << 20

// resizer changes the size of the volume from time to time.
type resizer struct {
	c       *Cluster
	w       *workload
	busy    *attachment // the attachment that is changing the size, if any
	stopped bool
	done    int
}

func (z *resizer) later() {
	c := z.c
	pause := time.Second + time.Duration(c.World.Rand().Int64N(int64(3*time.Second)))
	c.World.At(c.World.Now().Add(pause), func() {
		if z.stopped {
			return
		}
		if a := c.attached(); a != nil && (z.busy == nil || z.busy.over) {
			z.busy = a
			a.loop.Post(func() { z.resize(a) })
		}
		z.later()
	})
}

func (z *resizer) resize(a *attachment) {
	c := z.c
	was, size := a.volume.Geometry().SizeBytes, sizes[c.World.Rand().IntN(len(sizes))]
	answered := func(error) {}
	if size < was && a == c.attached() {
		var op *operation
		op, answered = z.w.change(a, "shrink", size/stamp.SectorBytes, (was-size)/stamp.SectorBytes, nil)
		c.logf("%s: %s", a.seat.name, op.what)
	}
	a.att.StartSettings(c.ctx, cluster.Settings{SizeBytes: size, Shrink: true}, func(_ meta.VolumeMeta, err error) {
		c.logf("%s: size %d instead of %d: %v", a.seat.name, size, was, err)
		if errors.Is(err, block.Busy) { // a snapshot is being taken; nothing was changed
			err = errNotNow
		}
		answered(err)
		if err == nil {
			z.done++
		}
		if z.busy == a {
			z.busy = nil
		}
	})
}

// errNotNow is the result of a resize that was refused because a snapshot was being taken. It is a distinct
// value so that the workload does not mistake it for a cancellation by a hand-over.
var errNotNow = block.Errorf(block.Canceled, "a snapshot is being taken")
