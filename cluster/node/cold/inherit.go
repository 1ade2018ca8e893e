package cold

import (
	"context"
	"slices"

	"firn.io/firn/internal/loop"
)

// When a cluster switches to another object store, it copies every object that its records name to the new
// store. A read copies the object that it needs. The remaining objects are copied by the cooler, which visits
// every cold chunk after the node starts.

// inherit copies the objects that the chunk uses, and then calls next.
func (w *cooling) inherit(next func()) {
	k, t := w.cooler, w.cooler.tier
	if len(w.objects) == 0 {
		next()
		return
	}
	k.adopts += len(w.objects)
	var err error
	t.loop.Do(loop.Cold, func() {
		for _, name := range w.objects {
			ctx, cancel := context.WithTimeout(t.ctx, coldTimeout)
			err = t.cfg.Heir.Adopt(ctx, name)
			cancel()
			if err != nil && !ofObject(err) { // a lost object is found by a read or a sweep
				return
			}
		}
		err = nil
	}, func() {
		if err != nil {
			k.backOff(err)
			w.end() // the next pass finds the chunk again
			return
		}
		next()
	})
}

// inherited is called after each pass through all chunks. If the pass found nothing to copy, this node
// no longer needs the former store, unless it becomes the leader of other groups.
func (k *cooler) inherited() {
	t := k.tier
	if t.cfg.Heir == nil {
		return
	}
	was := k.whole
	k.whole = k.adopts == 0 && k.busy == 0 && !slices.ContainsFunc(t.host.Replicas(), func(rep Replica) bool {
		if rep.Group() == nil {
			return true
		}
		leader, _, known := rep.Group().Leader()
		return !known || leader == 0 || rep.Group().Leading() && !k.able(rep)
	})
	k.adopts = 0
	if !k.whole {
		k.passAt = min(k.passAt, k.soon())
	}
	if k.whole && !was {
		t.cfg.Log.Info("the new object store has all cold data of the groups that this node leads",
			"store", t.cfg.Heir)
	}
}
