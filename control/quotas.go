package control

import (
	"context"
	"slices"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// quotaAPI implements api.QuotasServer.
type quotaAPI struct {
	api.UnimplementedQuotasServer
	*Server
}

// SetQuota implements api.QuotasServer.
func (a quotaAPI) SetQuota(ctx context.Context, r *api.SetQuotaRequest) (*api.Quota, error) {
	q, err := meta.SetQuota(ctx, a.store, r.Pattern, r.LimitBytes, r.WithoutSnapshots)
	if err != nil {
		return nil, err
	}
	shown, err := a.presentQuotas(ctx, q)
	if err != nil {
		return nil, err
	}
	return shown[0], nil
}

// RemoveQuota implements api.QuotasServer.
func (a quotaAPI) RemoveQuota(ctx context.Context, r *api.RemoveQuotaRequest) (*api.RemoveQuotaResponse, error) {
	return &api.RemoveQuotaResponse{}, meta.RemoveQuota(ctx, a.store, r.Pattern)
}

// ListQuotas implements api.QuotasServer.
func (a quotaAPI) ListQuotas(ctx context.Context, _ *api.ListQuotasRequest) (*api.ListQuotasResponse, error) {
	quotas, err := meta.GetQuotas(ctx, a.store)
	if err != nil {
		return nil, err
	}
	who, _ := authz.From(ctx)
	// Taken as a name, a pattern matches exactly the grants that cover all its volumes.
	shown, err := a.presentQuotas(ctx, slices.DeleteFunc(quotas,
		func(q meta.Quota) bool { return !a.guard.Allows(who, authz.See, authz.Volume{Name: q.Pattern}) })...)
	return &api.ListQuotasResponse{Quotas: shown}, err
}

func (a quotaAPI) presentQuotas(ctx context.Context, quotas ...meta.Quota) (out []*api.Quota, err error) {
	uses, err := meta.MeasureQuotas(ctx, a.store, quotas...)
	for _, u := range uses {
		out = append(out, &api.Quota{Pattern: u.Pattern, LimitBytes: u.Bytes, WithoutSnapshots: u.WithoutSnapshots,
			TakenBytes: u.TakenBytes, SnapshotBytes: u.SnapshotBytes, TrashBytes: u.TrashBytes,
			Volumes: uint32(u.Volumes)})
	}
	return out, err
}

// createInTurn is meta.CreateVolume. Creations under a quota make each other count again, so those of one gateway
// wait in line.
func (c *Catalog) createInTurn(ctx context.Context, n meta.NewVolume) (meta.VolumeMeta, error) {
	quotas, err := meta.GetQuotas(ctx, c.store)
	if err != nil {
		return meta.VolumeMeta{}, err
	}
	if slices.ContainsFunc(quotas, func(q meta.Quota) bool { return q.Covers(n.Name) || n.CloneOf != "" }) {
		select {
		case c.creating <- struct{}{}:
			defer func() { <-c.creating }()
		case <-ctx.Done():
			return meta.VolumeMeta{}, block.Wrap(block.Unavailable, ctx.Err(), "other volumes are being created")
		}
	}
	if n.Policy, err = meta.GetBackupPolicy(ctx, c.store, block.VolumeID{}); err != nil {
		return meta.VolumeMeta{}, err
	}
	n.Policy.Since = time.Now().Unix()
	return meta.CreateVolume(ctx, c.store, n)
}
