package cluster

import (
	"context"

	"firn.io/firn/internal/block"
)

// StartInherited maps the chunks [from, to) of a clone that is attached here. Ranges that still show
// the parent's data are reported as data, and all others as holes. The answer may end early, but covers at
// least the first chunk. StartInherited calls done on the loop.
//
// A range that was copied to the clone or trimmed is never inherited again.
func (c *Client) StartInherited(ctx context.Context, id block.VolumeID, from, to block.Chunk,
	done func([]block.Extent, error)) {
	a := c.attachments[id]
	if a == nil {
		c.loop.Post(func() { done(nil, errDetached(id)) })
		return
	}
	p := a.parent
	if !p.covers(block.Offset(from, 0)) {
		c.loop.Post(func() { done([]block.Extent{{Bytes: block.Offset(to-from, 0), State: block.Hole}}, nil) })
		return
	}
	a.mapSince(ctx, 0, from, min(to, p.chunks()), func(own []block.Extent, err error) {
		if err != nil {
			done(nil, err)
			return
		}
		p.view.Map(ctx, from, from+block.Chunk(length(own)/block.ChunkBytes), func(parents []block.Extent, err error) {
			done(overlay(own, parents, inherited), a.because(err))
		})
	})
}

// StartFlattenCost finds what flattening a clone that is attached here would write, and calls done on the loop.
func (c *Client) StartFlattenCost(ctx context.Context, id block.VolumeID, done func(Cost, error)) {
	var cost Cost
	a := c.attachments[id]
	if a == nil {
		c.loop.Post(func() { done(cost, errDetached(id)) })
		return
	}
	walk(ctx, a.vol.SizeBytes, []mapFunc{a.writtenSince(0), a.Map},
		func(at int64, maps [][]block.Extent, next func(error)) {
			cost.take(&a.vol, at, overlay(maps[0], maps[1], inherited), maps[0])
			next(nil)
		}, func(err error) { done(cost, a.because(err)) })
}

// inherited returns Data where a clone shows its parent's data, and otherwise Hole.
func inherited(own, parents block.ExtentState) block.ExtentState {
	if own == block.Hole && parents == block.Data {
		return block.Data
	}
	return block.Hole
}

func errDetached(id block.VolumeID) error {
	return block.Errorf(block.Busy, "volume %s is not attached here any more", id)
}
