package cluster

import (
	"context"

	"firn.io/firn/cluster/wire"
	"firn.io/firn/internal/block"
)

// NodeScrub gives a node an order for one of its disks, or for all if disk is zero, and gets their state after
// it. Otherwise it is like NodeHealth.
func (c *Client) NodeScrub(ctx context.Context, id block.NodeID, disk block.DiskID, order wire.ScrubOrder,
	done func([]wire.DiskScrub, error)) {
	q := &wire.Request{Kind: wire.ReqScrub, Volume: block.VolumeID(disk), Count: uint16(order)}
	askNode(c, ctx, id, q, func(resp *wire.Response) ([]wire.DiskScrub, error) {
		if resp.Status != wire.StatusOK {
			return nil, block.Errorf(block.Unsupported,
				"node %d runs an older build, whose scrubbing cannot be shown or steered: upgrade it", id)
		}
		return wire.DecodeScrubs(resp.Health)
	}, done)
}
