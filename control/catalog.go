package control

import (
	"context"
	"errors"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway/exports"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Catalog gives the API, which blocks, access to the cluster's volumes. It wraps a cluster.Client, which runs on
// a loop.
type Catalog struct {
	*exports.Catalog
	loop   *loop.System
	store  meta.Store
	client *cluster.Client
	// creating is full while createInTurn creates a volume.
	creating chan struct{}
}

// NewCatalog returns a Catalog. client must run on l.
func NewCatalog(l *loop.System, store meta.Store, client *cluster.Client) *Catalog {
	return &Catalog{Catalog: exports.NewCatalog(store, client), loop: l, store: store, client: client,
		creating: make(chan struct{}, 1)}
}

// StoreProblem returns the reason why etcd did not answer the last request, or nil.
func (c *Catalog) StoreProblem() (err error) {
	c.loop.Call(func() { err = c.client.StoreProblem() })
	return err
}

// CreateVolume creates a volume, and returns when the volume can be attached. If ctx ends first,
// the volume still exists and becomes ready later.
func (c *Catalog) CreateVolume(ctx context.Context, n meta.NewVolume) (meta.VolumeMeta, error) {
	v, err := c.createInTurn(ctx, n)
	if err != nil {
		return v, err
	}
	return c.AwaitReady(ctx, v.ID)
}

// AwaitReady returns when a volume that was created can be attached.
func (c *Catalog) AwaitReady(ctx context.Context, id block.VolumeID) (meta.VolumeMeta, error) {
	return loop.Await(ctx, c.loop, func(done func(meta.VolumeMeta, error)) {
		c.client.AwaitVolume(ctx, id, func(v meta.VolumeMeta) bool { return v.State == meta.Ready }, done)
	}, nil)
}

// find finds a volume by its name or, if no volume has that name, by its UUID. The UUID lets a client
// that uses the volume find it again after a rename.
func (c *Catalog) find(ctx context.Context, name string) (meta.VolumeMeta, error) {
	return meta.FindVolume(ctx, c.store, name)
}

// meant returns the volume with that id. Only if id is empty does it look for the name.
func (c *Catalog) meant(ctx context.Context, name, id string) (meta.VolumeMeta, error) {
	if id == "" {
		return c.find(ctx, name)
	}
	uuid, err := block.ParseUUID(id)
	if err != nil {
		return meta.VolumeMeta{}, block.Wrap(block.Invalid, err, "id of volume %.80q", name)
	}
	v, err := meta.GetVolume(ctx, c.store, uuid)
	if errors.Is(err, block.NotFound) || err == nil && v.State == meta.Deleting {
		err = block.Errorf(block.NotFound, "volume %.80q was deleted in the meantime", name)
	}
	return v, err
}
