package client

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// copiesPoll is how often AwaitCopies asks.
const copiesPoll = 500 * time.Millisecond

// AwaitCopies returns when all volumes have the replicas that they are set to, and no drain has any left to move.
// Until then it calls progress with each status. The copies go on if ctx ends.
func (c *Client) AwaitCopies(ctx context.Context, progress func(*api.StatusResponse)) error {
	// Older gateways report no backlog between two copies.
	lacks := func(v *api.Volume) bool { return v.LeastReplicas != 0 && v.LeastReplicas < v.Replicas }
	for {
		s, err := c.Admin.Status(ctx, &api.StatusRequest{})
		if err != nil || !s.Partial && s.Backlog == nil && !slices.ContainsFunc(s.Volumes, lacks) {
			return err
		}
		progress(s)
		select {
		case <-time.After(copiesPoll):
		case <-ctx.Done():
			return block.Wrap(block.Canceled, ctx.Err(), "the copies go on, and `firn status` shows them")
		}
	}
}
