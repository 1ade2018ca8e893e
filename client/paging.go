package client

import (
	"cmp"
	"context"
	"iter"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// AllVolumes lists the volumes page by page, in no particular order. A volume that exists throughout is listed once,
// even if it is renamed. An error ends the list.
func (c *Client) AllVolumes(ctx context.Context) iter.Seq2[*api.Volume, error] {
	return pages(func(token string) ([]*api.Volume, string, error) {
		r, err := c.Admin.ListVolumes(ctx, &api.ListVolumesRequest{PageSize: c.pageSize(), PageToken: token})
		return r.GetVolumes(), r.GetNextPageToken(), err
	}, (*api.Volume).GetId)
}

// AllSnapshots lists the snapshots of a volume, or of all volumes if volume is empty, like AllVolumes.
func (c *Client) AllSnapshots(ctx context.Context, volume string) iter.Seq2[*api.Snapshot, error] {
	return pages(func(token string) ([]*api.Snapshot, string, error) {
		r, err := c.Snapshots.ListSnapshots(ctx,
			&api.ListSnapshotsRequest{Volume: volume, PageSize: c.pageSize(), PageToken: token})
		return r.GetSnapshots(), r.GetNextPageToken(), err
	}, (*api.Snapshot).GetId)
}

// AllTrash lists the volumes in the trash, like AllVolumes.
func (c *Client) AllTrash(ctx context.Context) iter.Seq2[*api.TrashedVolume, error] {
	return pages(func(token string) ([]*api.TrashedVolume, string, error) {
		r, err := c.Trash.List(ctx, &api.ListTrashRequest{PageSize: c.pageSize(), PageToken: token})
		return r.GetVolumes(), r.GetNextPageToken(), err
	}, func(t *api.TrashedVolume) string { return t.GetVolume().GetId() })
}

func (c *Client) pageSize() uint32 { return cmp.Or(c.router.cfg.PageSize, DefaultPageSize) }

// pages yields the items of all pages. An older gateway ignores the token and answers with the whole list, and it may
// take over in the middle, so items of earlier pages are left out.
func pages[T any](fetch func(token string) (items []T, next string, err error), id func(T) string) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		seen := map[string]bool{}
		for token := ""; ; {
			items, next, err := fetch(token)
			if err == nil && next != "" && next == token {
				err = block.Errorf(block.Internal, "the gateway repeats a page of the list")
			}
			if err != nil {
				var none T
				yield(none, err)
				return
			}
			for _, item := range items {
				if !seen[id(item)] && !yield(item, nil) {
					return
				}
			}
			if token = next; token == "" {
				return
			}
			for _, item := range items {
				seen[id(item)] = true
			}
		}
	}
}
