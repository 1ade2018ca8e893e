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
		c.loop.Post(func() { done(nil, block.Errorf(block.Busy, "volume %s is not attached here any more", id)) })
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
			done(overlay(own, parents, func(own, parents block.ExtentState) block.ExtentState {
				if own == block.Hole && parents == block.Data {
					return block.Data
				}
				return block.Hole
			}), a.because(err))
		})
	})
}
