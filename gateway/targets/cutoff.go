package targets

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

const (
	// cutOffPoll is how soon sessions end after the gateway has lost the cluster.
	cutOffPoll = 250 * time.Millisecond
	// surveyEvery is how often the other gateways are asked for their sessions.
	surveyEvery = 5 * time.Second
	// onlyPathAfter is the number of surveys that a host has to log in on its other paths.
	onlyPathAfter = 3
)

// watchCutOff makes the paths through this gateway fail while it is cut off (F11), as if it had died. An error in
// answer to a command would move multipath sooner, but would reach the applications of a host with one path.
func (v *Server) watchCutOff() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var watching sync.WaitGroup
	every := func(pause time.Duration, do func()) {
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(pause):
				do()
			}
		}
	}
	watching.Go(func() { every(cutOffPoll, v.dropCutOff) })
	watching.Go(func() { every(surveyEvery, func() { v.surveyPaths(ctx) }) })
	return func() { cancel(); watching.Wait() }
}

// surveyPaths finds the targets to which this gateway is the only path. Their hosts have nowhere to go, and fail
// their requests if they cannot log in for long. Once the gateway is cut off, it is too late to ask.
func (v *Server) surveyPaths(ctx context.Context) {
	onlyHere, complete := map[string]int{}, true
	for _, s := range v.Sessions() {
		onlyHere[s.Target] = 0
	}
	for _, g := range v.view.others() {
		if len(onlyHere) == 0 {
			break
		}
		sessions, err := v.others.Sessions(ctx, g)
		complete = complete && err == nil
		for _, s := range sessions {
			delete(onlyHere, s.Target)
		}
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	for target := range onlyHere {
		if onlyHere[target] = v.onlyHere[target]; complete {
			onlyHere[target]++
		}
	}
	v.onlyHere = onlyHere
}

func (v *Server) dropCutOff() {
	v.mu.Lock()
	maps.DeleteFunc(v.dropped, func(_ string, id block.VolumeID) bool { return !v.gate.CutOffFrom(id) })
	units := slices.Collect(maps.Values(v.units))
	v.mu.Unlock()
	for _, u := range units {
		if v.gate.CutOffFrom(u.id) && len(v.view.others()) > 0 {
			v.server.Drop(u.unit, func(target string) bool {
				v.mu.Lock()
				defer v.mu.Unlock()
				if v.onlyHere[target] >= onlyPathAfter {
					return false
				}
				v.dropped[target] = u.id
				return true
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
