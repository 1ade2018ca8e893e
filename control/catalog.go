package control

import (
	"cmp"
	"context"
	"errors"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Catalog gives blocking callers, such as the API and the gateway, access to the cluster's volumes.
// It wraps a cluster.Client, which runs on a loop. Other clients may serve some of the volumes, on
// their own loops (cluster.Spread).
type Catalog struct {
	loop   *loop.System
	store  meta.Store
	client *cluster.Client
	holds  holds
}

// NewCatalog returns a Catalog. client must run on l.
func NewCatalog(l *loop.System, store meta.Store, client *cluster.Client) *Catalog {
	return &Catalog{loop: l, store: store, client: client}
}

// StoreProblem returns the reason why etcd did not answer the last request, or nil.
func (c *Catalog) StoreProblem() (err error) {
	c.loop.Call(func() { err = c.client.StoreProblem() })
	return err
}

// answer is the result of a call on the loop.
type answer[T any] struct {
	value T
	err   error
}

// call runs start on l and waits for its result. If ctx ends first and the call succeeds afterwards, the result
// goes to the callback late, which may be nil.
func call[T any](ctx context.Context, l loop.Loop, start func(done func(T, error)), late func(T)) (T, error) {
	answers := make(chan answer[T], 1)
	l.Post(func() { start(func(v T, err error) { answers <- answer[T]{v, err} }) })
	select {
	case a := <-answers:
		return a.value, a.err
	case <-ctx.Done():
	}
	if late != nil {
		go func() {
			if a := <-answers; a.err == nil {
				late(a.value)
			}
		}()
	}
	var none T
	kind := block.Canceled
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		kind = block.Unavailable
	}
	return none, block.Wrap(kind, ctx.Err(), "no answer from the cluster in time")
}

// CreateVolume creates a volume, and returns when the volume can be attached. If ctx ends first,
// the volume still exists and becomes ready later.
func (c *Catalog) CreateVolume(ctx context.Context, n meta.NewVolume) (meta.VolumeMeta, error) {
	v, err := meta.CreateVolume(ctx, c.store, n)
	if err != nil {
		return v, err
	}
	return c.AwaitReady(ctx, v.ID)
}

// AwaitReady returns when a volume that was created can be attached.
func (c *Catalog) AwaitReady(ctx context.Context, id block.VolumeID) (meta.VolumeMeta, error) {
	return call(ctx, c.loop, func(done func(meta.VolumeMeta, error)) {
		c.client.AwaitVolume(ctx, id, func(v meta.VolumeMeta) bool { return v.State == meta.Ready }, done)
	}, nil)
}

// epoch returns the epoch of a volume's attachment to this gateway, or 0.
func (c *Catalog) epoch(ctx context.Context, id block.VolumeID) (block.Epoch, error) {
	client := c.client.For(id)
	return call(ctx, client.Loop(), func(done func(block.Epoch, error)) { done(client.Epoch(id), nil) }, nil)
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

// snapshot finds a readable snapshot by its UUID. It fails with kind NotFound if there is none.
func (c *Catalog) snapshot(ctx context.Context, id block.VolumeID) (v meta.VolumeMeta, s meta.Snapshot, err error) {
	all, err := meta.ListSnapshots(ctx, c.store)
	for _, of := range all {
		for _, one := range of.Snapshots {
			if one.ID == id && one.State == meta.SnapshotReady {
				if v, err = meta.GetVolume(ctx, c.store, of.Volume); err != nil || v.State != meta.Deleting {
					return v, one, err
				}
			}
		}
	}
	if err == nil {
		err = block.Errorf(block.NotFound, "there is no volume or snapshot %s", id)
	}
	return v, s, err
}

// findAny finds a volume or a snapshot, by name or by UUID. The snapshot is nil for a volume.
func (c *Catalog) findAny(ctx context.Context, name string) (meta.VolumeMeta, *meta.Snapshot, error) {
	if _, _, ok := meta.CutSnapshotName(name); ok {
		v, s, err := meta.FindSnapshot(ctx, c.store, name)
		return v, &s, err
	}
	v, err := c.find(ctx, name)
	if id, notUUID := block.ParseUUID(name); notUUID == nil && errors.Is(err, block.NotFound) {
		v, s, err := c.snapshot(ctx, id)
		return v, &s, err
	}
	return v, nil, err
}

// openSnapshot returns a view of a snapshot, on the loop of client.
func (c *Catalog) openSnapshot(ctx context.Context, client *cluster.Client, v meta.VolumeMeta,
	s meta.Snapshot) (*cluster.Attachment, error) {
	ancestors, err := meta.Ancestors(ctx, c.store, v)
	if err != nil {
		return nil, err
	}
	return call(ctx, client.Loop(),
		func(done func(*cluster.Attachment, error)) { done(client.OpenSnapshot(v, s, ancestors...), nil) }, nil)
}

// attachSnapshot returns a view of a snapshot for the gateway's clients. It must be closed.
func (c *Catalog) attachSnapshot(ctx context.Context, client *cluster.Client,
	id block.VolumeID) (*cluster.Attachment, error) {
	if err := c.holds.await(ctx, id); err != nil {
		return nil, err
	}
	v, s, err := c.snapshot(ctx, id)
	if err != nil {
		return nil, err
	}
	a, err := c.openSnapshot(ctx, client, v, s)
	if err == nil {
		client.Loop().Post(a.FollowName)
	}
	return a, err
}

// Storage returns the catalog in the form that the gateway needs. cacheOf returns the cache of an
// attachment, or nil.
func (c *Catalog) Storage(cacheOf func(*cluster.Attachment) gateway.Cache) gateway.Storage {
	return gateway.Storage{
		Attach: func(ctx context.Context, id block.VolumeID) (gateway.Backend, gateway.Cache, error) {
			client := c.client.For(id)
			a, err := call(ctx, client.Loop(),
				func(done func(*cluster.Attachment, error)) { client.StartAttach(ctx, id, done) },
				func(a *cluster.Attachment) { client.Loop().Post(func() { a.Close(func(error) {}) }) })
			if errors.Is(err, block.NotFound) {
				a, err = c.attachSnapshot(ctx, client, id)
			}
			if err != nil {
				return nil, nil, err
			}
			return a, cacheOf(a), nil
		},
		Find: func(ctx context.Context, name string) (block.Geometry, error) {
			v, s, err := c.findAny(ctx, name)
			if s != nil {
				return s.Geometry(v), err
			}
			if err == nil && v.State != meta.Ready {
				err = block.Errorf(block.Unavailable, "volume %q is not ready yet: %s", v.Name,
					cmp.Or(v.Waiting, "it is being created"))
			}
			return v.Geometry(), cmp.Or(err, v.CheckNotReverting())
		},
		List: func(ctx context.Context) ([]block.Geometry, error) {
			all, err := meta.ListVolumes(ctx, c.store)
			var out []block.Geometry
			for _, v := range all {
				if v.State == meta.Ready && v.Trash == nil {
					out = append(out, v.Geometry())
				}
			}
			return out, err
		},
		Loop: func(id block.VolumeID) loop.Loop { return c.client.For(id).Loop() },
	}
}
