package exports

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Catalog finds and opens the volumes and snapshots that a gateway can export. Its methods block. It wraps a
// cluster.Client, which runs on a loop. Other clients may serve some of the volumes, on their own loops
// (cluster.Spread).
type Catalog struct {
	store  meta.Store
	client *cluster.Client
	holds  removalHolds
}

// NewCatalog returns the Catalog of the cluster that client talks to.
func NewCatalog(store meta.Store, client *cluster.Client) *Catalog {
	return &Catalog{store: store, client: client}
}

// Epoch returns the epoch of a volume's attachment to this gateway, or 0.
func (c *Catalog) Epoch(ctx context.Context, id block.VolumeID) (block.Epoch, error) {
	client := c.client.For(id)
	return loop.Await(ctx, client.Loop(), func(done func(block.Epoch, error)) { done(client.Epoch(id), nil) }, nil)
}

// Snapshot finds a readable snapshot by its UUID. It fails with kind NotFound if there is none.
func (c *Catalog) Snapshot(ctx context.Context, id block.VolumeID) (v meta.VolumeMeta, s meta.Snapshot, err error) {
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

// FindAny finds a volume or a snapshot, by name or by UUID. The snapshot is nil for a volume.
func (c *Catalog) FindAny(ctx context.Context, name string) (meta.VolumeMeta, *meta.Snapshot, error) {
	if _, _, ok := meta.CutSnapshotName(name); ok {
		v, s, err := meta.FindSnapshot(ctx, c.store, name)
		return v, &s, err
	}
	v, err := meta.FindVolume(ctx, c.store, name)
	if id, notUUID := block.ParseUUID(name); notUUID == nil && errors.Is(err, block.NotFound) {
		v, s, err := c.Snapshot(ctx, id)
		return v, &s, err
	}
	return v, nil, err
}

// OpenSnapshot returns a view of a snapshot, on the loop of client.
func (c *Catalog) OpenSnapshot(ctx context.Context, client *cluster.Client, v meta.VolumeMeta,
	s meta.Snapshot) (*cluster.Attachment, error) {
	ancestors, err := meta.Ancestors(ctx, c.store, v)
	if err != nil {
		return nil, err
	}
	return loop.Await(ctx, client.Loop(),
		func(done func(*cluster.Attachment, error)) { done(client.OpenSnapshot(v, s, ancestors...), nil) }, nil)
}

// attachSnapshot returns a view of a snapshot for the gateway's clients. It must be closed.
func (c *Catalog) attachSnapshot(ctx context.Context, client *cluster.Client,
	id block.VolumeID) (*cluster.Attachment, error) {
	if err := c.holds.await(ctx, id); err != nil {
		return nil, err
	}
	v, s, err := c.Snapshot(ctx, id)
	if err != nil {
		return nil, err
	}
	a, err := c.OpenSnapshot(ctx, client, v, s)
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
			a, err := loop.Await(ctx, client.Loop(),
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
			v, s, err := c.FindAny(ctx, name)
			if s != nil {
				return s.Geometry(v), err
			}
			if err == nil && v.State != meta.Ready {
				err = block.Errorf(block.Unavailable, "volume %q is not ready yet: %s", v.Name,
					cmp.Or(v.Waiting, "it is being created"))
			}
			return v.Geometry(), cmp.Or(err, v.CheckNotReverting(), v.CheckNotStandby())
		},
		List: func(ctx context.Context) ([]block.Geometry, error) {
			all, err := meta.ListVolumes(ctx, c.store)
			var out []block.Geometry
			for _, v := range all {
				if v.State == meta.Ready && v.Trash == nil {
					v.ReadOnly = v.ReadOnly || v.IsStandby()
					out = append(out, v.Geometry())
				}
			}
			return out, err
		},
		Loop: func(id block.VolumeID) loop.Loop { return c.client.For(id).Loop() },
	}
}

// changedView is a view of a snapshot whose Map reports only what has changed since an older snapshot.
type changedView struct {
	*cluster.Attachment
	since meta.Snapshot
}

// ChangesSince returns a view of a whose Map reports only what has changed since a snapshot.
func ChangesSince(a *cluster.Attachment, since meta.Snapshot) gateway.Backend {
	return changedView{a, since}
}

// Map implements gateway.Backend.
func (c changedView) Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	c.Changes(ctx, c.since, from, to, done)
}

// OpenChanges compares two snapshots of one volume. It returns a view of the newer one, whose Extents method
// reports the ranges that have changed since the older one (see cluster.Attachment.Changes). The view need not
// be closed.
func (c *Catalog) OpenChanges(ctx context.Context, v meta.VolumeMeta, newer, older meta.Snapshot) (*gateway.Volume,
	error) {
	client := c.client.For(v.ID)
	a, err := c.OpenSnapshot(ctx, client, v, newer)
	if err != nil {
		return nil, err
	}
	return loop.Await(ctx, client.Loop(), func(done func(*gateway.Volume, error)) {
		b := changedView{a, older}
		done(gateway.NewVolume(client.Loop(), b, nil, nil), nil)
	}, nil)
}

// OlderSnapshots looks up a snapshot by its UUID or its full name. It also returns the volume and the volume's
// older snapshots. A volume has none.
func (c *Catalog) OlderSnapshots(ctx context.Context, name string) (v meta.VolumeMeta, newer meta.Snapshot,
	older []meta.Snapshot, err error) {
	v, found, err := c.FindAny(ctx, name)
	if err != nil || found == nil {
		return v, newer, nil, err
	}
	all, err := meta.GetSnapshots(ctx, c.store, v.ID)
	return v, *found, slices.DeleteFunc(all.Readable(),
		func(one meta.Snapshot) bool { return one.Generation >= found.Generation }), err
}
