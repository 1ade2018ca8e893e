package control

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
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

// OlderSnapshots looks up a snapshot by its UUID or its full name. It also returns the volume and the volume's
// older snapshots. A volume has none.
func (c *Catalog) OlderSnapshots(ctx context.Context, name string) (v meta.VolumeMeta, newer meta.Snapshot,
	older []meta.Snapshot, err error) {
	v, found, err := c.findAny(ctx, name)
	if err != nil || found == nil {
		return v, newer, nil, err
	}
	all, err := meta.GetSnapshots(ctx, c.store, v.ID)
	return v, *found, slices.DeleteFunc(all.Readable(),
		func(one meta.Snapshot) bool { return one.Generation >= found.Generation }), err
}

// snapshotPair finds the two snapshots of a request, which are of one volume.
func (s *Server) snapshotPair(ctx context.Context, r *api.DiffSnapshotsRequest) (v meta.VolumeMeta,
	a, b meta.Snapshot, err error) {
	for _, name := range []*string{&r.Older, &r.Newer} {
		if !meta.IsSnapshot(*name) {
			return v, a, b, block.Errorf(block.Invalid, "%.80q is not a snapshot: write VOLUME@NAME", *name)
		}
		if _, _, named := meta.CutSnapshotName(*name); !named {
			if v, _, err = meta.SnapshotByID(ctx, s.store, *name); err != nil {
				return v, a, b, err
			}
			of, err := meta.Address(ctx, s.store, v.ID)
			if err != nil {
				return v, a, b, err
			}
			*name = of + "@" + *name
		}
	}
	older, newer := r.Older, r.Newer
	if v, err = s.volumeOfPair(ctx, r); err != nil {
		return v, a, b, err
	}
	all, err := meta.GetSnapshots(ctx, s.store, v.ID)
	if err != nil {
		return v, a, b, err
	}
	find := func(full, id string) (meta.Snapshot, bool) {
		_, name, _ := meta.CutSnapshotName(full)
		for _, one := range all.Readable() {
			if strings.EqualFold(cmp.Or(id, name), one.ID.String()) || id == "" && strings.EqualFold(one.Name, name) {
				return one, true
			}
		}
		return meta.Snapshot{Name: name}, false
	}
	a, hasOlder := find(older, r.OlderId)
	b, hasNewer := find(newer, r.NewerId)
	switch {
	case !hasNewer:
		err = block.Errorf(block.NotFound, "volume %q has no snapshot %.80q; `firn snapshot ls %s` lists them",
			v.Name, b.Name, v.Name)
	case !hasOlder:
		err = block.Errorf(block.NotFound, "%v. If the name may be wrong, see `firn snapshot ls %s`",
			cluster.GoneSince(older), v.Name)
	case a.Generation > b.Generation:
		err = block.Errorf(block.Invalid, "%s is newer than %s: write `firn snapshot diff %s %s`", older, newer, newer,
			older)
	}
	return v, a, b, err
}

// volumeOfPair returns the volume whose snapshots a request names.
func (s *Server) volumeOfPair(ctx context.Context, r *api.DiffSnapshotsRequest) (meta.VolumeMeta, error) {
	if r.NewerId != "" {
		id, err := block.ParseUUID(r.NewerId)
		if err != nil {
			return meta.VolumeMeta{}, block.Wrap(block.Invalid, err, "id of the newer snapshot")
		}
		v, _, err := s.catalog.snapshot(ctx, id)
		if errors.Is(err, block.NotFound) {
			err = block.Errorf(block.NotFound, "%.130s was removed in the meantime", r.Newer)
		}
		return v, err
	}
	name, _, _ := meta.CutSnapshotName(r.Newer)
	of, _, _ := meta.CutSnapshotName(r.Older)
	v, err := s.catalog.find(ctx, name)
	if err != nil || strings.EqualFold(of, name) {
		return v, err
	}
	other, err := s.catalog.find(ctx, of)
	if err == nil && other.ID != v.ID {
		err = block.Errorf(block.Invalid, "%s and %s are snapshots of different volumes: compare two of one volume",
			r.Older, r.Newer)
	}
	return v, err
}

const (
	// diffTime is roughly how long one DiffSnapshots takes, and diffRanges how many ranges it returns.
	diffTime   = time.Second
	diffRanges = 16384
)

// DiffSnapshots implements clusterpb.SnapshotsServer.
func (a snapshotAPI) DiffSnapshots(ctx context.Context,
	r *api.DiffSnapshotsRequest) (*api.DiffSnapshotsResponse, error) {
	v, older, newer, err := a.snapshotPair(ctx, r)
	if err != nil {
		return nil, err
	}
	changes, err := a.catalog.OpenChanges(ctx, v, newer, older)
	if err != nil {
		return nil, err
	}
	out := &api.DiffSnapshotsResponse{Older: presentSnapshot(v, older), Newer: presentSnapshot(v, newer),
		Next: max(0, r.From)}
	for until := time.Now().Add(diffTime); out.Next < newer.SizeBytes && len(out.Changes) < diffRanges &&
		time.Now().Before(until); {
		extents, err := changes.Extents(ctx, nil, out.Next, newer.SizeBytes-out.Next, diffRanges)
		if err != nil {
			return nil, err
		}
		for _, e := range extents {
			if e.State != block.Hole {
				out.Changes = append(out.Changes, &api.ChangedRange{Offset: out.Next, Length: e.Bytes,
					Zero: e.State == block.Zero})
			}
			out.Next += e.Bytes
		}
	}
	return out, nil
}
