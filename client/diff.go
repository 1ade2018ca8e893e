package client

import (
	"context"
	"iter"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// Diff lists what has changed between two snapshots of a volume, which are given as VOLUME@NAME. Each response covers
// the volume up to its field Next. An error ends the list: ErrBusy if a snapshot was replaced meanwhile.
func (c *Client) Diff(ctx context.Context, older, newer string) iter.Seq2[*api.DiffSnapshotsResponse, error] {
	return func(yield func(*api.DiffSnapshotsResponse, error) bool) {
		req := &api.DiffSnapshotsRequest{Older: older, Newer: newer}
		for {
			part, err := c.Snapshots.DiffSnapshots(ctx, req)
			if err != nil {
				yield(nil, err)
				return
			}
			if req.From == 0 {
				req.OlderId, req.NewerId = part.Older.GetId(), part.Newer.GetId()
			}
			// Older gateways ignore the ids in the request.
			if part.Older.GetId() != req.OlderId || part.Newer.GetId() != req.NewerId || part.Next <= req.From {
				yield(nil, block.Errorf(block.Busy, "a snapshot was replaced by another of the same name: try again"))
				return
			}
			req.From = part.Next
			if last := part.Next >= part.Newer.GetSizeBytes(); !yield(part, nil) || last {
				return
			}
		}
	}
}
