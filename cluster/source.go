package cluster

import (
	"context"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
)

// newSource returns the backup of a live restore as the parent of a (S16).
func newSource(a *Attachment) *cloneParent {
	p := &cloneParent{of: a, view: noSource{a.client.loop},
		end: (a.vol.Source.SizeBytes + block.Size - 1) &^ (block.Size - 1)}
	if open := a.client.cfg.OpenSource; open != nil {
		p.view = open(a.client.loop, a.vol)
	}
	return p
}

// noSource stands for a backup in a process that reads none.
type noSource struct{ loop loop.Loop }

var errNoSource = block.Errorf(block.Unsupported, "the data is still in a backup, which only gateways read")

func (noSource) Watch(func(), func(error)) {}

func (n noSource) Read(_ context.Context, _ block.Chunk, _ block.Index, _ int, done func([]payload.Piece, error)) {
	n.loop.Post(func() { done(nil, errNoSource) })
}

func (n noSource) Map(_ context.Context, _, _ block.Chunk, done func([]block.Extent, error)) {
	n.loop.Post(func() { done(nil, errNoSource) })
}

func (n noSource) Close(done func(error)) { n.loop.Post(func() { done(nil) }) }
