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

// AllJobs lists the running jobs and those that ended last, like AllVolumes.
func (c *Client) AllJobs(ctx context.Context) iter.Seq2[*api.Job, error] {
	return pages(func(token string) ([]*api.Job, string, error) {
		r, err := c.Jobs.ListJobs(ctx, &api.ListJobsRequest{PageSize: c.pageSize(), PageToken: token})
		return r.GetJobs(), r.GetNextPageToken(), err
	}, (*api.Job).GetId)
}

// AllBackups lists the last backup of each volume in each store, like AllVolumes.
func (c *Client) AllBackups(ctx context.Context) iter.Seq2[*api.LastBackup, error] {
	return pages(func(token string) ([]*api.LastBackup, string, error) {
		r, err := c.Backups.ListBackups(ctx, &api.ListBackupsRequest{PageSize: c.pageSize(), PageToken: token})
		return r.GetBackups(), r.GetNextPageToken(), err
	}, (*api.LastBackup).Key)
}

// AllTargets lists the iSCSI targets, like AllVolumes.
func (c *Client) AllTargets(ctx context.Context) iter.Seq2[*api.ISCSITarget, error] {
	return pages(func(token string) ([]*api.ISCSITarget, string, error) {
		r, err := c.ISCSI.ListTargets(ctx, &api.ListTargetsRequest{PageSize: c.pageSize(), PageToken: token})
		return r.GetTargets(), r.GetNextPageToken(), err
	}, (*api.ISCSITarget).GetName)
}

// AllAccounts lists the iSCSI accounts, like AllVolumes.
func (c *Client) AllAccounts(ctx context.Context) iter.Seq2[*api.ISCSIAccount, error] {
	return pages(func(token string) ([]*api.ISCSIAccount, string, error) {
		r, err := c.ISCSI.ListAccounts(ctx, &api.ListAccountsRequest{PageSize: c.pageSize(), PageToken: token})
		return r.GetAccounts(), r.GetNextPageToken(), err
	}, (*api.ISCSIAccount).GetName)
}

// AllSessions lists the iSCSI sessions of a target, or of all if target is empty, like AllVolumes. It fails with
// ErrUnavailable if a gateway does not tell its sessions.
func (c *Client) AllSessions(ctx context.Context, target string) iter.Seq2[*api.ISCSISession, error] {
	return pages(func(token string) ([]*api.ISCSISession, string, error) {
		r, err := c.ISCSI.ListSessions(ctx,
			&api.ListSessionsRequest{Target: target, PageSize: c.pageSize(), PageToken: token})
		if silent := r.GetSilent(); len(silent) > 0 {
			err = block.Errorf(block.Unavailable, "gateway %q does not answer, so its sessions are unknown", silent[0])
		}
		return r.GetSessions(), r.GetNextPageToken(), err
	}, (*api.ISCSISession).Key)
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
