package targets

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

// cutOffPoll is how soon sessions end after the gateway has lost the cluster.
const cutOffPoll = 250 * time.Millisecond

// watchCutOff makes the paths through this gateway fail while it is cut off (F11), as if it had died. An error in
// answer to a command would move multipath sooner, but would reach the applications of a host with one path.
func (v *Server) watchCutOff() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var watching sync.WaitGroup
	watching.Go(func() {
		tick := time.NewTicker(cutOffPoll)
		defer tick.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
				v.dropCutOff()
			}
		}
	})
	return func() { cancel(); watching.Wait() }
}

func (v *Server) dropCutOff() {
	v.mu.Lock()
	maps.DeleteFunc(v.dropped, func(_ string, id block.VolumeID) bool { return !v.gate.CutOffFrom(id) })
	units := slices.Collect(maps.Values(v.units))
	v.mu.Unlock()
	for _, u := range units {
		if v.gate.CutOffFrom(u.id) && len(v.view.others()) > 0 {
			v.server.Drop(u.unit, func(target string) {
				v.mu.Lock()
				defer v.mu.Unlock()
				v.dropped[target] = u.id
			})
		}
	}
}

// checkNotDropped refuses a login that would make a failed path look good again.
func (v *Server) checkNotDropped(target string) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if _, dropped := v.dropped[target]; dropped {
		return block.Errorf(block.Unavailable, "this gateway is cut off from the nodes: use another portal")
	}
	return nil
}
