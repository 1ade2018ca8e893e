package backup

import (
	"context"

	"firn.io/firn/internal/block"
)

// Tail finds a volume's newest backup again and again, and reads only the manifests that are new. The zero value is
// ready. It is not safe for concurrent use.
type Tail struct {
	seen   map[ID]bool
	newest *Manifest
}

// Newest returns the newest readable backup of a volume, or nil if it has none. If a newer one cannot be read,
// its error comes with that.
func (t *Tail) Newest(ctx context.Context, s *Store, v block.VolumeID) (*Manifest, error) {
	if t.newest == nil || t.newest.Volume != v {
		return t.restart(ctx, s, v)
	}
	all, err := s.entries(ctx, v, manifests)
	if err != nil {
		return nil, err
	}
	newest := t.newest
	for _, e := range all {
		if t.seen[e.ID] {
			continue
		}
		m, err := s.Manifest(ctx, e)
		if err != nil || m.Sequence <= newest.Sequence { // only the whole history tells the order
			return t.restart(ctx, s, v)
		}
		newest = m
	}
	if !has(all, newest.ID) {
		return t.restart(ctx, s, v)
	}
	return t.remember(all, newest), nil
}

func (t *Tail) restart(ctx context.Context, s *Store, v block.VolumeID) (*Manifest, error) {
	all, err := s.History(ctx, v)
	if err != nil {
		return nil, err
	}
	last, _ := lastReadable(Listed(all))
	if n := len(all); n > 0 && all[n-1].Err != nil {
		return last.Manifest, all[n-1].Err
	}
	return t.remember(all, last.Manifest), nil
}

func (t *Tail) remember(all []Entry, newest *Manifest) *Manifest {
	t.seen, t.newest = map[ID]bool{}, newest
	for _, e := range all {
		t.seen[e.ID] = true
	}
	return newest
}
