package access

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// maxSnapshotsKnown limits the snapshots whose volumes are remembered.
const maxSnapshotsKnown = 1 << 16

// subjects finds the volume whose grants apply to a volume or snapshot. It needs etcd only for those that it has
// never seen (F4).
type subjects struct {
	store meta.Store
	known func(block.VolumeID) (meta.VolumeMeta, bool)

	mu       sync.Mutex
	volumeOf map[block.VolumeID]block.VolumeID // by snapshot
}

// of returns as much as it can find, also with an error. A name in g is newer than the one that was last seen.
func (s *subjects) of(ctx context.Context, g block.Geometry) (authz.Volume, error) {
	s.mu.Lock()
	id := cmp.Or(s.volumeOf[g.ID], g.ID)
	s.mu.Unlock()
	var err error
	v, known := s.known(id)
	if !known {
		v, err = s.read(ctx, id)
	}
	if name, _, _ := meta.CutSnapshotName(g.Name); name != "" && name != v.Name {
		v.Name, v.Trash = name, nil
	}
	return subjectOf(&v), err
}

func (s *subjects) read(ctx context.Context, id block.VolumeID) (meta.VolumeMeta, error) {
	v, err := meta.GetVolume(ctx, s.store, id)
	if !errors.Is(err, block.NotFound) {
		return v, err
	}
	if v, _, err = meta.SnapshotByID(ctx, s.store, id.String()); v.ID.IsZero() { // one in the trash comes with an error
		return v, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.volumeOf == nil || len(s.volumeOf) == maxSnapshotsKnown {
		s.volumeOf = map[block.VolumeID]block.VolumeID{}
	}
	s.volumeOf[id] = v.ID
	return v, nil
}

// now returns what has become of the volume of a permit. Export stays, since --nbd-allow applies only when a client
// connects: its rules cannot follow a rename without a restart.
func (s *subjects) now(ctx context.Context, p Permit) authz.Volume {
	was := p.request.Volume
	seen, err := s.of(ctx, block.Geometry{ID: cmp.Or(was.ID, p.ID)})
	if seen.Export = was.Export; err != nil || seen == was {
		return was
	}
	if v, err := s.read(ctx, seen.ID); err == nil { // what was last seen may be older than the permit
		seen.Name = v.GrantName()
	}
	return seen
}

func subjectOf(v *meta.VolumeMeta) authz.Volume {
	return authz.Volume{Name: v.GrantName(), ID: v.ID, Export: v.Name}
}
