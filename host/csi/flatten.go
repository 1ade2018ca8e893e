package csi

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
)

const (
	// maxFlattens is how many clones are flattened at a time.
	maxFlattens = 2
	// scanEvery is how often the flattener looks for work that no call has announced, or that was refused.
	scanEvery = 10 * time.Minute
	// scanGap is the least time between two scans, each of which lists all volumes.
	scanGap = time.Second
)

// flattener keeps chains of clones short. In Kubernetes, going back to a snapshot means making a new claim from
// it and deleting the old one, so every such step adds a link.
//
// It keeps no durable state: after a restart it finds its work again in the list of volumes, or in the call that
// Kubernetes repeats.
type flattener struct {
	c     *controllerService
	woken chan struct{}
	slots chan struct{}
	// ctx ends when the driver stops. It is set by start.
	ctx   context.Context
	tasks sync.WaitGroup

	mu      sync.Mutex
	running map[string]*flattenOp // by volume id
}

// flattenOp is the flattening of one clone.
type flattenOp struct {
	// canceled ends it after the step under way, so that the gateway has let go of the volume by then.
	canceled atomic.Bool
	done     chan struct{}
	err      error // valid once done is closed
}

func newFlattener(c *controllerService) *flattener {
	return &flattener{c: c, woken: make(chan struct{}, 1), slots: make(chan struct{}, maxFlattens),
		running: map[string]*flattenOp{}}
}

// start begins to flatten sole clones in the background. It must precede all other calls, and stop must follow them.
func (f *flattener) start() (stop func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	f.ctx = ctx
	f.tasks.Go(func() {
		tick := time.NewTicker(scanEvery)
		defer tick.Stop()
		for ctx.Err() == nil {
			f.scan(ctx)
			select {
			case <-ctx.Done():
			case <-time.After(scanGap):
			}
			select {
			case <-ctx.Done():
			case <-tick.C:
			case <-f.woken:
			}
		}
	})
	return func(context.Context) error {
		cancel()
		f.tasks.Wait()
		return nil
	}
}

// wake asks for a scan, after something was deleted.
func (f *flattener) wake() {
	select {
	case f.woken <- struct{}{}:
	default:
	}
}

// scan flattens the sole clones, one after the other. That leaves a slot for endChain.
func (f *flattener) scan(ctx context.Context) {
	all, err := f.c.volumes(ctx)
	if err != nil {
		f.c.log.Debug("cannot look for clones to flatten", "err", err)
		return
	}
	for _, v := range soleClones(all) {
		// Busy means that the clone has snapshots, which need its parent too.
		if err := f.begin(v).wait(ctx); err != nil && !errors.Is(err, block.Busy) && ctx.Err() == nil {
			f.c.log.Warn("cannot flatten a clone: the deleted volume that it came from stays in the trash",
				"volume", v.Name, "err", err)
		}
	}
}

// soleClones returns each volume that is the only clone of a volume in the trash. Flattening it takes no more space
// than it frees. Several clones go on sharing their parent. all lists the volumes outside the trash.
func soleClones(all []*api.Volume) (out []*api.Volume) {
	parentOf := func(v *api.Volume) string {
		name, _, _ := strings.Cut(v.Parent, "@")
		return name
	}
	listed, clones := map[string]bool{}, map[string]int{}
	for _, v := range all {
		listed[v.Name] = true
		clones[parentOf(v)]++
	}
	for _, v := range all {
		if p := parentOf(v); p != "" && !listed[p] && clones[p] == 1 && v.State == "ready" {
			out = append(out, v)
		}
	}
	return out
}

// endChain flattens a new clone that could otherwise have no clones of its own. That is possible only until it has
// snapshots, so its claim must wait. The work goes on if ctx ends, and the repeated call waits again. If the
// cluster refuses, for example for lack of room, the clone is used as it is.
func (f *flattener) endChain(ctx context.Context, v *api.Volume) error {
	err := f.begin(v).wait(ctx)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil || errors.Is(err, block.Unavailable) {
		return block.Errorf(block.Unavailable, "volume %s ends a chain of %d clones, and its data is still being copied",
			v.Name, v.Ancestors)
	}
	f.c.log.Warn("cannot flatten a clone: its snapshots cannot be cloned", "volume", v.Name, "err", err)
	return nil
}

// cancel ends the flattening of a volume, if there is one.
func (f *flattener) cancel(ctx context.Context, id string) error {
	f.mu.Lock()
	one := f.running[id]
	f.mu.Unlock()
	if one != nil {
		one.canceled.Store(true)
		_ = one.wait(ctx) // its outcome is of no use for a volume that is being deleted
	}
	return ctx.Err()
}

// begin returns the flattening of v, and starts it unless it is running.
func (f *flattener) begin(v *api.Volume) *flattenOp {
	f.mu.Lock()
	defer f.mu.Unlock()
	if one := f.running[v.Id]; one != nil {
		return one
	}
	one := &flattenOp{done: make(chan struct{})}
	f.running[v.Id] = one
	f.tasks.Go(func() {
		defer close(one.done)
		one.err = f.copy(v, one)
		f.mu.Lock()
		defer f.mu.Unlock()
		delete(f.running, v.Id)
	})
	return one
}

// copy calls FlattenVolume until the clone needs no parent. It takes a slot for each step, so clones take turns.
func (f *flattener) copy(v *api.Volume, one *flattenOp) error {
	for next, size := int64(0), int64(1); next < size; {
		if one.canceled.Load() {
			return block.Errorf(block.Busy, "volume %s is being deleted", v.Name)
		}
		f.slots <- struct{}{}
		err := f.c.remote.Call(func(rpc *client.Client) error {
			step, err := rpc.Snapshots.FlattenVolume(f.ctx,
				&api.FlattenVolumeRequest{Name: v.Name, Id: v.Id, From: next})
			next, size = step.GetNext(), step.GetSize()
			return err
		})
		<-f.slots
		if err != nil {
			return err
		}
	}
	f.c.log.Info("a clone is flattened", "volume", v.Name)
	return nil
}

func (one *flattenOp) wait(ctx context.Context) error {
	select {
	case <-one.done:
		return one.err
	case <-ctx.Done():
		return ctx.Err()
	}
}
