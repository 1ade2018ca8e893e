package admin

import (
	"context"
	"errors"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// changed is a view of a snapshot whose Map reports only what has changed since an older snapshot.
type changed struct {
	*cluster.Attachment
	since meta.Snapshot
}

// Map implements gateway.Backend.
func (c changed) Map(ctx context.Context, from, to block.Chunk, done func([]block.Extent, error)) {
	c.Changes(ctx, c.since, from, to, done)
}

// OpenChanges compares two snapshots of one volume. It returns a view of the newer one, whose Extents method
// reports the ranges that have changed since the older one (see cluster.Attachment.Changes). The view need not
// be closed.
func (c *Catalog) OpenChanges(ctx context.Context, v meta.VolumeMeta, newer, older meta.Snapshot) (*gateway.Volume,
	error) {
	client := c.client.For(v.ID)
	a, err := c.openSnapshot(ctx, client, v, newer)
	if err != nil {
		return nil, err
	}
	return call(ctx, client.Loop(), func(done func(*gateway.Volume, error)) {
		b := changed{a, older}
		done(gateway.NewVolume(client.Loop(), b, nil, nil), nil)
	}, nil)
}

// OlderSnapshots looks up a snapshot by its full name. It also returns the volume and the volume's
// older snapshots.
func (c *Catalog) OlderSnapshots(ctx context.Context, name string) (v meta.VolumeMeta, newer meta.Snapshot,
	older []meta.Snapshot, err error) {
	if v, newer, err = meta.FindSnapshot(ctx, c.store, name); err != nil {
		return v, newer, nil, err
	}
	all, err := meta.GetSnapshots(ctx, c.store, v.ID)
	for _, one := range all.Snapshots {
		if one.State == meta.SnapshotReady && one.Generation < newer.Generation {
			older = append(older, one)
		}
	}
	return v, newer, older, err
}

// snapshotPair finds two snapshots of one volume.
func (s *Server) snapshotPair(ctx context.Context, older, newer string) (v meta.VolumeMeta, a, b meta.Snapshot,
	err error) {
	for _, name := range []string{older, newer} {
		if _, _, ok := meta.CutSnapshotName(name); !ok {
			return v, a, b, block.Errorf(block.Invalid, "%.80q is not a snapshot: write VOLUME@NAME", name)
		}
	}
	v, b, err = meta.FindSnapshot(ctx, s.store, newer)
	if err != nil {
		return v, a, b, err
	}
	of, _, _ := meta.CutSnapshotName(older)
	if other, err := meta.FindVolume(ctx, s.store, of); err != nil {
		return v, a, b, err
	} else if other.ID != v.ID {
		return v, a, b, block.Errorf(block.Invalid, "%s and %s are snapshots of different volumes: compare two of one volume",
			older, newer)
	}
	if _, a, err = meta.FindSnapshot(ctx, s.store, older); errors.Is(err, block.NotFound) {
		err = block.Errorf(block.NotFound, "%v. If the name may be wrong, see `firn snapshot ls %s`",
			cluster.GoneSince(older), v.Name)
	}
	if err == nil && a.Generation > b.Generation {
		err = block.Errorf(block.Invalid, "%s is newer than %s: write `firn snapshot diff %s %s`", older, newer, newer,
			older)
	}
	return v, a, b, err
}

const (
	// diffTime is roughly how long one DiffSnapshots takes, and diffRanges how many ranges it returns.
	diffTime   = time.Second
	diffRanges = 16384
)

// DiffSnapshots implements clusterpb.SnapshotsServer.
func (a snapshotAPI) DiffSnapshots(ctx context.Context,
	r *clusterpb.DiffSnapshotsRequest) (*clusterpb.DiffSnapshotsResponse, error) {
	v, older, newer, err := a.snapshotPair(ctx, r.Older, r.Newer)
	if err != nil {
		return nil, err
	}
	changes, err := a.catalog.OpenChanges(ctx, v, newer, older)
	if err != nil {
		return nil, err
	}
	out := &clusterpb.DiffSnapshotsResponse{Older: presentSnapshot(v, older), Newer: presentSnapshot(v, newer),
		Next: max(0, r.From)}
	for until := time.Now().Add(diffTime); out.Next < newer.SizeBytes && len(out.Changes) < diffRanges &&
		time.Now().Before(until); {
		extents, err := changes.Extents(ctx, nil, out.Next, newer.SizeBytes-out.Next, diffRanges)
		if err != nil {
			return nil, err
		}
		for _, e := range extents {
			if e.State != block.Hole {
				out.Changes = append(out.Changes, &clusterpb.ChangedRange{Offset: out.Next, Length: e.Bytes,
					Zero: e.State == block.Zero})
			}
			out.Next += e.Bytes
		}
	}
	return out, nil
}
