package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// CloneSnapshot implements clusterpb.SnapshotsServer.
func (a snapshotAPI) CloneSnapshot(ctx context.Context, r *clusterpb.CloneSnapshotRequest) (*clusterpb.Volume, error) {
	of := r.Name
	if _, _, ok := meta.CutSnapshotName(of); !ok {
		var err error
		if of, err = a.templateSnapshot(ctx, of); err != nil {
			return nil, err
		}
	}
	return a.one(ctx)(a.catalog.CreateVolume(ctx, meta.NewVolume{ID: block.NewUUID(), Name: r.Volume,
		SizeBytes: r.SizeBytes, Replicas: int(r.Replicas), CloneOf: of}))
}

// clonesOf returns the names of those clones of a volume that were made from its snapshot s.
func clonesOf(s meta.Snapshot, clones []meta.VolumeMeta) (names []string) {
	for _, c := range clones {
		if c.Parent.Generation == s.Generation {
			names = append(names, c.Name)
		}
	}
	return names
}

// parentOf returns the full name of a clone's parent.
func (s *Server) parentOf(ctx context.Context, v meta.VolumeMeta) (string, error) {
	of, err := meta.GetVolume(ctx, s.store, v.Parent.Volume)
	if err != nil {
		return "", err
	}
	snapshots, err := meta.GetSnapshots(ctx, s.store, of.ID)
	return parentName(v, []meta.VolumeMeta{of}, []meta.SnapshotsMeta{snapshots}), err
}

// parentName returns the full name of a clone's parent, or "" if v is not a clone.
func parentName(v meta.VolumeMeta, volumes []meta.VolumeMeta, snapshots []meta.SnapshotsMeta) string {
	p := v.Parent
	if p == nil {
		return ""
	}
	volume, name := p.Volume.String(), fmt.Sprint(p.Generation) // a restored etcd may briefly lack the names
	if i := slices.IndexFunc(volumes, func(o meta.VolumeMeta) bool { return o.ID == p.Volume }); i >= 0 {
		volume = volumes[i].Name
	}
	for _, of := range snapshots {
		for _, one := range of.Snapshots {
			if of.Volume == p.Volume && one.Generation == p.Generation {
				name = one.Name
			}
		}
	}
	return volume + "@" + name
}

const (
	// flattenTime is roughly how long one FlattenVolume takes. flattenCopies is how many pieces it
	// copies concurrently, and is low so that clients of the volume hardly notice.
	flattenTime   = time.Second
	flattenCopies = 4
	// flattenLimit is the timeout of a FlattenVolume that is passed on to another gateway. It is long
	// because the last call of a flatten scans the whole volume.
	flattenLimit = time.Minute
)

// FlattenVolume implements clusterpb.SnapshotsServer.
func (a snapshotAPI) FlattenVolume(ctx context.Context,
	r *clusterpb.FlattenVolumeRequest) (*clusterpb.FlattenVolumeResponse, error) {
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	switch {
	case err != nil:
		return nil, err
	case v.Parent == nil && r.From == 0:
		return nil, block.Errorf(block.Invalid, "volume %q is no clone: it needs no other volume", v.Name)
	case v.Parent == nil: // another call has just finished flattening the volume
		return &clusterpb.FlattenVolumeResponse{Next: v.SizeBytes, Size: v.SizeBytes}, nil
	}
	if err := meta.CheckFlat(ctx, a.store, v.ID); err != nil {
		return nil, err
	}
	owner, err := a.ownerOf(ctx, []named{{volume: v}})
	if err != nil {
		return nil, err
	}
	if owner != "" && owner != a.id && !r.PassedOn {
		r.PassedOn = true
		return passOn(ctx, a.Server, flattenLimit, owner, clusterpb.SnapshotsClient.FlattenVolume, r)
	}
	h, err := a.gateway.Open(ctx, v.ID.String())
	if err != nil {
		return nil, err
	}
	defer h.Release()
	f := flattening{client: a.catalog.client.For(v.ID), volume: h.Volume, end: v.Parent.SizeBytes}
	out := &clusterpb.FlattenVolumeResponse{Size: f.end}
	if out.Next, out.Copied, err = f.copy(ctx, min(max(r.From, 0), f.end)); err != nil || out.Next < f.end {
		return out, err
	}
	// The caller may not have started at offset 0, so check the whole volume for data that is still inherited.
	if out.Next, err = f.missing(ctx); err != nil || out.Next < f.end {
		return out, err
	}
	if err := meta.KeepClosed(ctx, a.store, v.ID); err != nil {
		return out, err
	}
	_, err = call(ctx, f.client.Loop(), func(done func(meta.VolumeMeta, error)) {
		f.client.StartSettings(ctx, v.ID, cluster.Settings{Flat: true}, done)
	}, nil)
	return out, err
}

// flattening copies into a clone the data that the clone still reads from its parent.
type flattening struct {
	client *cluster.Client
	volume *gateway.Volume
	end    int64 // size of the parent
}

// inherited returns the clone's extents, starting at the chunk that contains off. Ranges that still show
// the parent's data have the state Data.
func (f *flattening) inherited(ctx context.Context, off int64) ([]block.Extent, error) {
	return call(ctx, f.client.Loop(), func(done func([]block.Extent, error)) {
		f.client.StartInherited(ctx, f.volume.Geometry().ID, block.ChunkAt(off), block.ChunkAt(f.end-1)+1, done)
	}, nil)
}

// missing returns the first offset at which the clone still needs its parent, or f.end if there is none.
func (f *flattening) missing(ctx context.Context) (int64, error) {
	for at := int64(0); at < f.end; {
		extents, err := f.inherited(ctx, at)
		if err != nil {
			return at, err
		}
		for _, e := range extents {
			if e.State == block.Data {
				return at, nil
			}
			at += e.Bytes
		}
	}
	return f.end, nil
}

// copy copies inherited data for about flattenTime, starting at offset from. It returns where to continue.
func (f *flattening) copy(ctx context.Context, from int64) (next, copied int64, err error) {
	until := time.Now().Add(flattenTime)
	for next = from; next < f.end && time.Now().Before(until); {
		extents, err := f.inherited(ctx, next)
		if err != nil {
			return next, copied, err
		}
		at := block.Offset(block.ChunkAt(next), 0)
		for _, e := range extents {
			end := min(at+e.Bytes, f.end)
			for at = max(at, next); e.State == block.Data && at < end && time.Now().Before(until); {
				to := min(end, (at/gateway.MaxPieceBytes+flattenCopies)*gateway.MaxPieceBytes)
				if err := f.rewrite(ctx, at, to); err != nil {
					return next, copied, err
				}
				copied += to - at
				at, next = to, to
			}
			if e.State == block.Data && at < end {
				return next, copied, nil
			}
			at = end
			next = max(next, end)
		}
	}
	return next, copied, nil
}

// rewrite copies the pieces of [from, to) at the same time.
func (f *flattening) rewrite(ctx context.Context, from, to int64) error {
	end := func(at int64) int64 { return min(to, (at/gateway.MaxPieceBytes+1)*gateway.MaxPieceBytes) }
	var pieces []int64
	for at := from; at < to; at = end(at) {
		pieces = append(pieces, at)
	}
	return tryTogether(pieces, func(at int64) error { return f.volume.Rewrite(ctx, at, end(at)-at) })
}
