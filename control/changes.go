package control

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// snapshotPair finds the two snapshots of a request, which are of one volume.
func (s *Server) snapshotPair(ctx context.Context, r *api.DiffSnapshotsRequest) (v meta.VolumeMeta,
	a, b meta.Snapshot, err error) {
	if r.SinceParent {
		return s.parentPair(ctx, r)
	}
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
		v, _, err := s.catalog.Snapshot(ctx, id)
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
