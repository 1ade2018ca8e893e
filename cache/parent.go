package cache

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// View is an open snapshot. gateway.Backend documents its methods.
type View interface {
	Source
	Watch(changed func(), ended func(error))
	Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error))
	Close(done func(error))
}

// Parent is a cached View of a clone's parent. No gateway.Volume wraps a Parent, so the Parent itself calls
// Volume.Begin and Volume.End.
type Parent struct {
	View
	cached *Volume
}

// ForParent returns a cached view of a clone's parent.
func (c *Cache) ForParent(l loop.Loop, now clock.Clock, view View) *Parent {
	return &Parent{view, c.For(l, now, view)}
}

// Watch implements View. It must be called before Read.
func (p *Parent) Watch(changed func(), ended func(error)) {
	p.cached.Begin(func(from, to uint64) bool { return false }) // a snapshot never changes
	p.View.Watch(changed, func(err error) {
		p.cached.End(false)
		ended(err)
	})
}

// Read implements View.
func (p *Parent) Read(ctx context.Context, c block.Chunk, at block.Index, count int,
	done func([]payload.Piece, error)) {
	p.cached.Read(ctx, c, at, count, done)
}

// Close implements View.
func (p *Parent) Close(done func(error)) {
	p.cached.End(true)
	p.View.Close(done)
}
