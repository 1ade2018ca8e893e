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
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// ControllerPublishVolume implements csi.ControllerServer. It grants the volume to the node. Exclusive access
// begins only when the node attaches the volume, so this call merely checks for a conflict, to report it early.
func (c *controllerService) ControllerPublishVolume(ctx context.Context,
	r *csi.ControllerPublishVolumeRequest) (*csi.ControllerPublishVolumeResponse, error) {
	done := &csi.ControllerPublishVolumeResponse{}
	if f, ok := dirOf(r.VolumeId); ok {
		if err := cmp.Or(missing("node_id", r.NodeId), checkShared(r.VolumeCapability)); err != nil {
			return nil, err
		}
		return done, c.grant(ctx, &api.PublishRequest{Volume: f.FileSystem + meta.FilesEnd, Folder: f.Name,
			Host: r.NodeId, ReadOnly: r.Readonly || onlyReads(r.VolumeCapability)})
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
	// Even for pods that only read, the node takes the volume for itself, and replays its journal.
	return done, c.grant(ctx, &api.PublishRequest{Volume: v.Id, Host: r.NodeId})
}

// grant lets a node use a volume. It does so in every mode, so that the cluster can be closed later.
func (c *controllerService) grant(ctx context.Context, r *api.PublishRequest) error {
	r.RegisteredOnly = c.registeredOnly
	return c.remote.Call(func(rpc *client.Client) error {
		if _, err := rpc.Hosts.Publish(ctx, r); !errors.Is(err, client.ErrUnknownMethod) {
			return err
		}
		return nil // a cluster with an older gateway is open
	})
}

// takeBack undoes grant.
func (c *controllerService) takeBack(ctx context.Context, r *api.PublishRequest) error {
	return c.remote.Call(func(rpc *client.Client) error {
		_, err := rpc.Hosts.Unpublish(ctx, r)
		if errors.Is(err, client.ErrUnknownMethod) || errors.Is(err, block.NotFound) {
			return nil
		}
		return err
	})
}

// ControllerUnpublishVolume implements csi.ControllerServer. If the node has not detached the volume
// cleanly, it is cut off for good: its requests in flight have no effect, and its device fails.
func (c *controllerService) ControllerUnpublishVolume(ctx context.Context,
	r *csi.ControllerUnpublishVolumeRequest) (*csi.ControllerUnpublishVolumeResponse, error) {
	done := &csi.ControllerUnpublishVolumeResponse{}
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	if f, ok := dirOf(r.VolumeId); ok {
		return done, c.takeBack(ctx,
			&api.PublishRequest{Volume: f.FileSystem + meta.FilesEnd, Folder: f.Name, Host: r.NodeId})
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
	if err := c.release(ctx, v, r.NodeId); err != nil {
		return nil, err
	}
	return done, c.takeBack(ctx, &api.PublishRequest{Volume: v.Id, Host: r.NodeId})
}

// release takes a volume from a node, or from any node if that is empty.
func (c *controllerService) release(ctx context.Context, v *api.Volume, node string) error {
	if len(v.ExclusiveTo) == 0 || node != "" && !slices.Contains(v.ExclusiveTo, node) {
		return nil // no node has it, or another one does; older gateways would not check that
	}
	return c.remote.Call(func(rpc *client.Client) error {
		return byID(v.Id, v.Name, func(name string) error {
			_, err := rpc.Admin.ReleaseVolume(ctx, &api.ReleaseVolumeRequest{Name: name, Host: node})
			return err
		})
	})
}
