package control

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// describer keeps the cluster's description in the stores that policies back up to. The zero value is ready.
type describer struct {
	stores sync.Map // of *describedStore, by name
}

type describedStore struct {
	// turn is a lock whose waiters can give up. begun counts those who have described under it.
	turn    chan struct{}
	begun   atomic.Uint64
	failure atomic.Pointer[string]
}

// update returns once a call of describe has ended that began after update did. Backups that end together share one.
func (d *describer) update(ctx context.Context, name string, describe func(context.Context, string) error) {
	found, _ := d.stores.LoadOrStore(name, &describedStore{turn: make(chan struct{}, 1)})
	s := found.(*describedStore)
	before := s.begun.Load()
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return
	}
	if !s.begun.CompareAndSwap(before, before+1) && s.failure.Load() == nil {
		return
	}
	switch err := describe(ctx, name); {
	case err == nil:
		s.failure.Store(nil)
	case ctx.Err() != nil: // to be repeated, but no problem
		s.failure.CompareAndSwap(nil, new(""))
	default:
		s.failure.Store(new(err.Error()))
	}
}

// failures yields the stores whose last update has not succeeded, with the reason if there is one.
func (d *describer) failures(yield func(name, why string) bool) {
	for name, s := range d.stores.Range {
		if why := s.(*describedStore).failure.Load(); why != nil && !yield(name.(string), *why) {
			return
		}
	}
}

func (d *describer) problems() (out []*api.Problem) {
	for name, why := range d.failures {
		if why != "" {
			out = append(out, &api.Problem{Severity: api.SeverityWarning, Code: api.ProblemUndescribed,
				What:   fmt.Sprintf("the cluster's targets and access rules are not backed up to %s: %s", name, why),
				Remedy: fmt.Sprintf("run `firn store test %s`; it is tried again every minute", name)})
		}
	}
	return out
}

// describeTo puts the cluster's description into a named store that has backups, if it has changed.
func (s *Server) describeTo(ctx context.Context, name string) error {
	opened, err := s.stores.Open(ctx, name)
	if errors.Is(err, block.NotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	if volumes, err := opened.Volumes(ctx); err != nil || len(volumes) == 0 { // its disk may not be mounted
		return err
	}
	return opened.Describe(ctx, s.cluster,
		func(secrets bool) ([]byte, error) { return s.describeCluster(ctx, secrets) })
}

// describeAgain repeats the updates that have failed, for a part of a round of tendStores.
func (s *Server) describeAgain(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, temporaryStoreTime/2)
	defer cancel()
	for name := range s.described.failures {
		s.described.update(ctx, name, s.describeTo)
	}
}
