package exports

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

// HoldTime is how long a gateway makes new clients wait for a removal whose end it never hears of.
const HoldTime = 10 * time.Second

// Hold makes new clients of the snapshots wait while they are being removed (O1). Another call with the same id
// replaces the hold, and ends it if there are no snapshots.
func (c *Catalog) Hold(id uint64, snapshots []block.VolumeID) { c.holds.set(id, snapshots) }

// removalHolds are the removals of snapshots that are under way. The zero value has none.
type removalHolds struct {
	mu  sync.Mutex
	all map[uint64]removalHold
}

type removalHold struct {
	snapshots []block.VolumeID
	over      context.Context
	end       context.CancelFunc
}

// set begins a hold, or ends it if there are no snapshots.
func (h *removalHolds) set(id uint64, snapshots []block.VolumeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if was, there := h.all[id]; there {
		was.end()
	}
	maps.DeleteFunc(h.all, func(_ uint64, one removalHold) bool { return one.over.Err() != nil })
	if len(snapshots) == 0 {
		return
	}
	if h.all == nil {
		h.all = map[uint64]removalHold{}
	}
	over, end := context.WithTimeout(context.Background(), HoldTime)
	h.all[id] = removalHold{snapshots, over, end}
}

// await returns when the present holds of a snapshot are over. A later hold finds the caller among the clients.
func (h *removalHolds) await(ctx context.Context, snapshot block.VolumeID) error {
	h.mu.Lock()
	all := slices.Collect(maps.Values(h.all))
	h.mu.Unlock()
	for _, one := range all {
		if !slices.Contains(one.snapshots, snapshot) {
			continue
		}
		select {
		case <-one.over.Done():
		case <-ctx.Done():
			return block.Wrap(block.Unavailable, ctx.Err(), "the snapshot is being removed")
		}
	}
	return nil
}
