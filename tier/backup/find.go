package backup

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"firn.io/firn/internal/block"
)

// isBad reports whether err means that an object is unusable, as opposed to a failure of the store.
func isBad(err error) bool {
	return errors.Is(err, block.Corrupt) || errors.Is(err, block.Unsupported) || errors.Is(err, block.NotFound)
}

// read reads manifests. It returns those that can be read, in the order of entries, and an error for
// each of the others.
func (s *Store) read(ctx context.Context, entries []Entry) (out []*Manifest, bad []error, err error) {
	found := make([]*Manifest, len(entries))
	var mu sync.Mutex
	err = each(ctx, len(entries), func(ctx context.Context, i int) (err error) {
		found[i], err = s.Manifest(ctx, entries[i])
		if isBad(err) {
			mu.Lock()
			defer mu.Unlock()
			bad = append(bad, err)
			return nil
		}
		return err
	})
	return slices.DeleteFunc(found, func(m *Manifest) bool { return m == nil }), bad, err
}

// All returns the manifests of all backups, by volume, oldest first. bad has an error for each manifest
// that cannot be read.
func (s *Store) All(ctx context.Context) (all []*Manifest, bad []error, err error) {
	volumes, err := s.Volumes(ctx)
	if err != nil {
		return nil, nil, err
	}
	var entries []Entry
	for _, v := range volumes {
		of, err := s.Backups(ctx, v)
		if err != nil {
			return nil, nil, err
		}
		entries = append(entries, of...)
	}
	return s.read(ctx, entries)
}

// Find returns a volume's newest backup that was taken no later than the cutoff time `until`. The argument
// volume is a UUID, or the name that the volume had at that time. Find first looks for the name in each volume's
// newest backup up to the cutoff. If none matches, it searches the older backups too. The error is of kind
// NotFound if there is no match, and Invalid if several volumes had that name.
func (s *Store) Find(ctx context.Context, volume string, until time.Time) (*Manifest, error) {
	volumes, err := s.Volumes(ctx)
	if err != nil {
		return nil, err
	}
	var last, before, after [][]Entry // per volume: the newest backup up to the cutoff, all up to it, all after it
	for _, v := range volumes {
		all, err := s.Backups(ctx, v)
		if err != nil {
			return nil, err
		}
		i := len(all)
		for i > 0 && all[i-1].Taken.After(until) {
			i--
		}
		after = append(after, all[i:])
		intime := slices.Clone(all[:i])
		slices.Reverse(intime)
		before = append(before, intime)
		last = append(last, intime[:min(1, i)])
	}
	named, bad, err := s.named(ctx, volume, last)
	if err == nil && len(named) == 0 {
		named, bad, err = s.named(ctx, volume, before)
	}
	if err == nil && len(named) == 1 && len(bad) > 0 {
		named, err = s.namesakes(ctx, named[0], volume, before)
	}
	switch {
	case err != nil:
		return nil, err
	case len(named) == 1:
		return named[0], nil
	case len(named) > 1:
		ids := make([]string, len(named))
		for i, m := range named {
			ids[i] = m.Volume.String()
		}
		return nil, block.Errorf(block.Invalid,
			"%s has backups of %d volumes that were called %s: write one of the UUIDs %s instead; `firn backup ls` shows when each was taken",
			s, len(named), volume, strings.Join(ids, ", "))
	case len(bad) > 0: // an unreadable manifest may be the match
		return nil, errors.Join(bad...)
	}
	late, _, err := s.named(ctx, volume, after)
	if err != nil {
		return nil, err
	}
	if len(late) > 0 {
		earliest := slices.MinFunc(late, func(a, b *Manifest) int { return a.Taken.Compare(b.Taken) })
		return nil, block.Errorf(block.NotFound, "the first backup of %s in %s is of %s: name that date, or a later one",
			volume, s, earliest.Taken.Local().Format(time.DateTime))
	}
	return nil, block.Errorf(block.NotFound, "%s has no backup of %s: `firn backup ls` shows what it has", s, volume)
}

// namesakes returns m, and for each other volume its first readable manifest in lists, if that has the given name.
// So a damaged manifest does not hide that two volumes had the name, which would restore the wrong one.
func (s *Store) namesakes(ctx context.Context, m *Manifest, name string, lists [][]Entry) ([]*Manifest, error) {
	out := []*Manifest{m}
	for _, list := range lists {
		for _, e := range list {
			other, err := s.Manifest(ctx, e)
			if isBad(err) {
				continue
			}
			if err != nil {
				return nil, err
			}
			if other.Volume != m.Volume && strings.EqualFold(other.Name, name) {
				out = append(out, other)
			}
			break
		}
	}
	return out, nil
}

// named returns the first manifest in each list whose volume has the given name or UUID. An unreadable
// manifest may be the match, so it ends the search in its list.
func (s *Store) named(ctx context.Context, volume string, lists [][]Entry) (out []*Manifest, bad []error, err error) {
	found, wrong := make([]*Manifest, len(lists)), make([]error, len(lists))
	id, notID := block.ParseUUID(volume)
	err = each(ctx, len(lists), func(ctx context.Context, i int) error {
		for _, e := range lists[i] {
			if notID == nil && e.Volume != id {
				return nil
			}
			m, err := s.Manifest(ctx, e)
			if isBad(err) {
				wrong[i] = err
				return nil
			}
			if err != nil {
				return err
			}
			if notID == nil || strings.EqualFold(m.Name, volume) {
				found[i] = m
				return nil
			}
		}
		return nil
	})
	return slices.DeleteFunc(found, func(m *Manifest) bool { return m == nil }),
		slices.DeleteFunc(wrong, func(err error) bool { return err == nil }), err
}
