package cold

import (
	"context"
	"maps"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// When a cluster switches to another object store, it copies every object that its records name to the new
// store. A read copies the object that it needs. The remaining objects are copied by the cooler, which visits
// every cold chunk after the node starts.

// inherit copies the objects that the chunk uses, and then calls next.
func (w *chunkOffload) inherit(next func()) {
	k, t := w.offloader, w.offloader.tier
	if len(w.objects) == 0 {
		next()
		return
	}
	k.adopts += len(w.objects)
	var err error
	t.loop.Do(loop.Cold, func() {
		for _, name := range w.objects {
			ctx, cancel := context.WithTimeout(t.ctx, coldTimeout)
			err = t.cfg.MigratingStore.Adopt(ctx, name)
			cancel()
			if err != nil && !ofObject(err) { // a lost object is found by a read or a sweep
				return
			}
		}
		err = nil
	}, func() {
		if err != nil {
			k.adopts++ // another pass may have begun, and skipped the chunk
			k.backOff(err)
			w.end() // the next pass finds the chunk again
			return
		}
		next()
	})
}

// entered is called when the walk begins with a group that this node leads. The pass covers the group only if
// the leader has already applied all that earlier leaders have committed.
func (k *offloader) entered(rep Replica) {
	if g := rep.Group(); k.tier.cfg.MigratingStore != nil && g.Applied().Term == g.Term() {
		k.walked[rep.Key().Group] = g.Term()
	}
}

// inherited is called after each pass through all chunks. If the pass found nothing to copy, the groups that it
// walked no longer need the former store.
func (k *offloader) inherited() {
	clear(k.covered)
	if k.adopts == 0 && k.busy == 0 {
		maps.Copy(k.covered, k.walked)
	}
	clear(k.walked)
	k.adopts = 0
}

// copying reports whether this node may still need the former store: it leads a group in a term that the last
// pass has not covered, or it knows no leader of one of its groups.
func (k *offloader) copying() bool {
	t := k.tier
	if t.cfg.MigratingStore == nil {
		return false
	}
	// Until the catalog has the new id, a start without the former store would refuse the new one.
	unrecorded := k.store == (block.StoreID{}) || k.store != k.remembered
	return unrecorded || slices.ContainsFunc(t.host.Replicas(), func(rep Replica) bool {
		g := rep.Group()
		if g == nil {
			return true
		}
		leader, _, known := g.Leader()
		return !known || leader == 0 || g.Leading() && (rep.Failed() || k.covered[rep.Key().Group] != g.Term())
	})
}

// followCopy brings the next pass forward while objects may have to be copied, and logs the end of the copy.
func (k *offloader) followCopy() {
	t, was := k.tier, k.wasCopying
	if k.wasCopying = k.copying(); k.wasCopying {
		k.passAt = min(k.passAt, k.soon())
	} else if was {
		t.cfg.Log.Info("the new object store has all cold data of the groups that this node leads",
			"store", t.cfg.MigratingStore)
	}
}
