package backup

import (
	"cmp"
	"context"

	"firn.io/firn/internal/block"
)

// Tail finds a volume's newest backup again and again, and reads only the manifests that are new. The zero value is
// ready. It is not safe for concurrent use.
type Tail struct {
	seen   map[ID]Known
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
	for i, e := range all {
		if _, ok := t.seen[e.ID]; ok {
			continue
		}
		m, err := s.Manifest(ctx, e)
		if err != nil || m.Sequence <= newest.Sequence { // only the whole history tells the order
			return t.restart(ctx, s, v)
		}
		newest, all[i].Manifest = m, m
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
	seen := make(map[ID]Known, len(all))
	for _, e := range all {
		k, ok := t.seen[e.ID]
		if !ok || e.Manifest != nil {
			k = Known{Volume: e.Volume, ID: e.ID, Sequence: e.sequence(), Taken: e.Taken}
		}
		seen[e.ID] = k
	}
	t.seen, t.newest = seen, newest
	return newest
}

// Misdated returns the first and the last date, in seconds since 1970, of the backups that precede m but are dated
// after it. It knows those that Newest has last seen. Unless a clock was wrong, there are none, and both are 0.
func (t *Tail) Misdated(m *Manifest) (span [2]int64) {
	for _, k := range t.seen {
		if at := k.Taken.Unix(); k.Volume == m.Volume && k.Sequence < m.Sequence && at > m.Taken.Unix() {
			span = [2]int64{min(cmp.Or(span[0], at), at), max(span[1], at)}
		}
	}
	return span
}
