package csi

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
)

// ControllerPublishVolume implements csi.ControllerServer. Exclusive access begins only when the node
// attaches the volume, so this call merely checks for a conflict, to report it early.
func (c *controllerService) ControllerPublishVolume(ctx context.Context,
	r *csi.ControllerPublishVolumeRequest) (*csi.ControllerPublishVolumeResponse, error) {
	if _, ok := dirOf(r.VolumeId); ok {
		return &csi.ControllerPublishVolumeResponse{}, checkShared(r.VolumeCapability)
	}
	if err := cmp.Or(missing("volume_id", r.VolumeId, "node_id", r.NodeId), checkUse(r.VolumeCapability)); err != nil {
		return nil, err
	}
	v, err := c.find(ctx, r.VolumeId)
	if err != nil {
		return nil, err
	}
	if v.AttachedTo != "" && len(v.ExclusiveTo) > 0 && !slices.Contains(v.ExclusiveTo, r.NodeId) {
		return nil, block.Errorf(block.Busy,
			"volume %s is in use on node %s: end the pod there; if the node is dead, `firn volume release %s` frees the volume",
			v.Name, strings.Join(v.ExclusiveTo, " and "), v.Name)
	}
	return &csi.ControllerPublishVolumeResponse{}, nil
}

// ControllerUnpublishVolume implements csi.ControllerServer. If the node has not detached the volume
// cleanly, it is cut off for good: its requests in flight have no effect, and its device fails.
func (c *controllerService) ControllerUnpublishVolume(ctx context.Context,
	r *csi.ControllerUnpublishVolumeRequest) (*csi.ControllerUnpublishVolumeResponse, error) {
	done := &csi.ControllerUnpublishVolumeResponse{}
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	if _, ok := dirOf(r.VolumeId); ok {
		return done, nil
	}
	end, err := c.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	v, err := c.find(ctx, r.VolumeId)
	if errors.Is(err, block.NotFound) {
		return done, nil
	}
	if err != nil {
		return nil, err
	}
	if len(v.ExclusiveTo) == 0 || r.NodeId != "" && !slices.Contains(v.ExclusiveTo, r.NodeId) {
		return done, nil // no node has it, or another one does; older gateways would not check that
	}
	return done, c.remote.Call(func(rpc *client.Client) error {
		return byID(v.Id, v.Name, func(name string) error {
			_, err := rpc.Admin.ReleaseVolume(ctx, &api.ReleaseVolumeRequest{Name: name, Host: r.NodeId})
			return err
		})
	})
}
