package gateway

import (
	"context"

	"firn.io/firn/internal/block"
)

// prefetchBytes is the largest share of Volume.budget that a Prefetch takes. It is small because a Prefetch
// reads piece by piece.
const prefetchBytes = 128 << 10

// Prefetch implements block.Device. Without a cache it does nothing.
func (v *Volume) Prefetch(ctx context.Context, off, n int64) error {
	if err := v.refusal(off, n, false); err != nil || n == 0 || v.cache == nil {
		return err
	}
	weight, err := v.enter(ctx, off, min(n, prefetchBytes), false)
	if err != nil {
		return err
	}
	defer v.budget.Release(weight)
	return v.call(ctx, func(done func(error)) { v.cache.Prefetch(ctx, off, n, done) })
}

// Forget drops the cached data of the volume with that id, or of all volumes attached here if id is
// zero. It returns the number of volumes found.
func (g *Gateway) Forget(ctx context.Context, id block.VolumeID) (volumes int, err error) {
	var found []*Volume
	for _, o := range g.owned() {
		if v := o.shown.Load().volume; v != nil && (id == block.VolumeID{} || id == v.Geometry().ID) {
			found = append(found, v)
		}
	}
	for _, v := range found {
		err := v.call(ctx, func(done func(error)) {
			if v.cache != nil {
				v.cache.Forget()
			}
			done(nil)
		})
		if err != nil {
			return 0, err
		}
	}
	return len(found), nil
}
