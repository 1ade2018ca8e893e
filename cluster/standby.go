package cluster

import (
	"context"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// StartFollow is StartAttach for the follower of a standby, which alone may attach one (S17). The attachment must
// get no clients.
func (c *Client) StartFollow(ctx context.Context, id block.VolumeID, done func(*Attachment, error)) {
	c.attach(&attachOp{client: c, ctx: ctx, id: id, done: done, began: c.loop.Now(), follows: true})
}

// Record returns the volume with the settings that its groups have. It is called on the loop.
func (a *Attachment) Record() meta.VolumeMeta { return a.vol }
