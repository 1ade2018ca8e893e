package backup

import (
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// errUndescribed means that the gateway is too old to describe its cluster, or that the caller has only a part of it.
var errUndescribed = errors.New("the cluster gives no description")

// describeCluster stores what `firn restore --all` needs besides the backups.
func (j *backupSession) describeCluster(ctx context.Context, cluster block.ClusterID) error {
	err := j.store.Describe(ctx, cluster, func(secrets bool) ([]byte, error) {
		d, err := progress.Call(ctx, j.Remote, "describing the cluster", j.Client.Stores.DescribeCluster,
			&api.DescribeClusterRequest{Secrets: secrets})
		if errors.Is(err, block.Unsupported) || errors.Is(err, block.Denied) {
			return nil, errUndescribed
		}
		if err == nil && secrets && !d.Secrets {
			j.Warn("CHAP secrets and tokens are left out of the backup: they need the role admin")
		}
		return d.GetPacked(), err
	})
	if err == nil || errors.Is(err, errUndescribed) {
		return nil
	}
	return block.Wrap(block.KindOf(err), err, "the volumes are backed up, but not the cluster's targets and access rules")
}
