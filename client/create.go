package client

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// CreateVolume creates a volume. single reports that it has only one replica, although the cluster has several nodes
// and req did not ask for that. If the call goes unanswered, the error says that the volume may exist.
func (c *Client) CreateVolume(ctx context.Context, req *api.CreateVolumeRequest) (v *api.Volume, single bool,
	err error) {
	v, err = c.Admin.CreateVolume(ctx, req)
	if api.Unanswered(ctx, err) {
		return nil, false, block.Errorf(block.KindOf(err),
			"%v; the volume may exist already, or soon: `firn volume show %s` tells", err, req.Name)
	}
	if err == nil && v.Replicas == 1 && req.Replicas == 0 {
		nodes, _ := c.Admin.ListNodes(ctx, &api.ListNodesRequest{}) // the volume is there, whatever this says
		single = len(nodes.GetNodes()) > 1
	}
	return v, single, err
}
