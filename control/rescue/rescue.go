// Package rescue lets a cluster go on after groups have lost their majority for good (C6).
//
// Every step is decided from a fresh survey of the catalog and the nodes, so a rescue may be interrupted at any point
// and repeated.
package rescue

import (
	"context"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

const (
	// retryPause is the pause between two surveys.
	retryPause = 300 * time.Millisecond
	// silence is how long a node must fail to answer before it counts as gone. It outlasts the pause between dials.
	silence = 2 * time.Second
	// patience bounds the wait for one thing. It outlasts the leases that a restarted etcd has renewed.
	patience = 4 * meta.NodeTTL
)

// Cluster is what a rescue works on. Its methods block.
type Cluster struct {
	Store meta.Store
	// Client is started, and finds the nodes in Store. It need not be a gateway's.
	Client *cluster.Client
	// Await, if set, runs start on the client's loop and waits until it calls done. The simulator needs it.
	Await func(start func(done func()))
}

// Plan says what a rescue would do. It only reads the store, which may be a stale copy.
func (c Cluster) Plan(ctx context.Context) (plan *api.RescuePlan, err error) {
	err = c.retry(ctx, func() error {
		s, err := c.survey(ctx)
		if err == nil {
			plan = s.plan()
		}
		return err
	})
	return plan, err
}

// pending is the cause of errors that should pass by themselves.
type pending struct{ error }

func waitFor(format string, args ...any) error {
	return pending{block.Errorf(block.Busy, format, args...)}
}

// retry repeats step while it is pending, until it has waited for the same thing for too long.
func (c Cluster) retry(ctx context.Context, step func() error) error {
	l, since := c.Client.Loop(), map[string]clock.Instant{}
	for {
		var p pending
		if err := step(); !errors.As(err, &p) {
			return err
		}
		var now clock.Instant
		if c.await(ctx, func(done func()) { l.After(retryPause, func() { now = l.Now(); done() }) }) != nil {
			return p.error
		}
		if first, seen := since[p.Error()]; !seen {
			since[p.Error()] = now
		} else if now.Sub(first) > patience {
			return p.error
		}
	}
}

// await runs start on the client's loop, and waits until it calls done. After an error, start may still be running.
func (c Cluster) await(ctx context.Context, start func(done func())) error {
	if c.Await != nil {
		c.Await(start)
		return ctx.Err()
	}
	_, err := loop.Await(ctx, c.Client.Loop(), func(done func(bool, error)) { start(func() { done(true, nil) }) }, nil)
	return err
}
