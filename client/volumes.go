package client

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"firn.io/firn/api"
)

// Volume returns the volume with that name or UUID.
func (c *Client) Volume(ctx context.Context, name string) (*api.Volume, error) {
	return c.Admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name})
}

// CreateVolume creates a volume. single reports that it has only one replica, although the cluster has several nodes
// and req did not ask for that. If v.Waits is set, reads and writes have to wait for that reason.
func (c *Client) CreateVolume(ctx context.Context, req *api.CreateVolumeRequest) (v *api.Volume, single bool,
	err error) {
	v, err = c.Admin.CreateVolume(ctx, req)
	if err == nil && v.Replicas == 1 && req.Replicas == 0 {
		nodes, _ := c.Admin.ListNodes(ctx, &api.ListNodesRequest{}) // the volume is there, whatever this says
		single = len(nodes.GetNodes()) > 1
	}
	return v, single, mayExist(err, req.Name)
}

// Clone creates the writable volume name from source, which is a snapshot (VOLUME@NAME) or a template.
func (c *Client) Clone(ctx context.Context, source, name string) (*api.Volume, error) {
	return c.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: source, Volume: name})
}

// CloneSnapshot is Clone with a choice of size and replicas.
func (c *Client) CloneSnapshot(ctx context.Context, req *api.CloneSnapshotRequest,
	options ...grpc.CallOption) (*api.Volume, error) {
	v, err := c.Snapshots.CloneSnapshot(ctx, req, options...)
	return v, mayExist(err, req.Volume)
}

// mayExist adds advice to the error of a creation whose outcome is unknown.
func mayExist(err error, name string) error {
	if errors.Is(err, ErrOutcomeUnknown) {
		return fmt.Errorf("%w; the volume may exist already, or soon: `firn volume show %s` tells", err, name)
	}
	return err
}

// Ref returns what names v in requests even after a rename: its UUID. If another volume has that UUID as its name,
// Ref returns the name of v.
func (c *Client) Ref(ctx context.Context, v *api.Volume) (string, error) {
	found, err := c.Volume(ctx, v.Id)
	if err == nil && found.Id != v.Id {
		return v.Name, nil
	}
	return v.Id, err
}

// ByID calls fn with the [Client.Ref] of v, so that a rename since the lookup changes nothing. Older gateways take
// UUIDs only in ShowVolume. If fn fails with ErrNotFound, it is therefore called again with the present name.
func (c *Client) ByID(ctx context.Context, v *api.Volume, fn func(name string) error) error {
	name, err := c.Ref(ctx, v)
	if err != nil {
		return err
	}
	if err := fn(name); name != v.Id || !errors.Is(err, ErrNotFound) {
		return err
	}
	now, err := c.Volume(ctx, v.Id)
	if err != nil {
		return err
	}
	return fn(now.Name)
}
