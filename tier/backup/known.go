package backup

import (
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// Known is what a cluster remembers of a volume's last backup in a store. Of backups by older builds, it has only
// the time.
type Known struct {
	Volume   block.VolumeID
	ID       ID
	Sequence uint64
	Taken    time.Time
}

// Is reports whether e is that backup.
func (k Known) Is(e Entry) bool {
	return e.Volume == k.Volume && (e.ID == k.ID || k.ID == ID{} && e.Taken.Equal(k.Taken))
}

// precedes reports whether e was made after that backup.
func (k Known) precedes(e Entry) bool {
	if k.Sequence > 0 && e.sequence() > 0 {
		return e.sequence() > k.Sequence
	}
	return e.Date.After(k.Taken) && e.Doubt == ""
}

// Fate is what has become of a Known backup.
type Fate int

const (
	// Kept means that the store has its manifest.
	Kept Fate = iota
	// Unreadable means that its manifest is damaged.
	Unreadable
	// Ended means that it was removed on purpose, or that later backups have taken its place.
	Ended
	// Missing means that the store has lost it.
	Missing
	// Bare means that the store has no backup of the volume, and no trace of this one, as if it were another store.
	Bare
)

// Locate returns what has become of a backup (O3). If that is Ended or Missing, last is the newest backup that
// the volume has, if any.
func (s *Store) Locate(ctx context.Context, k Known) (fate Fate, last *Entry, err error) {
	all, err := s.entries(ctx, k.Volume, manifests)
	if err != nil {
		return 0, nil, err
	}
	if i := slices.IndexFunc(all, k.Is); i >= 0 {
		_, err := s.Manifest(ctx, all[i])
		switch {
		case errors.Is(err, block.Corrupt):
			return Unreadable, nil, nil
		case err == nil, errors.Is(err, tier.ErrArchived), errors.Is(err, block.Unsupported):
			return Kept, nil, nil
		case !errors.Is(err, block.NotFound):
			return 0, nil, err
		}
	}
	h, err := s.survey(ctx, k.Volume)
	if err != nil {
		return 0, nil, err
	}
	// What later attempts have left proves nothing: they may have written to a mount point.
	traced := func(e Entry) bool { return e.ID == k.ID || k.ID == ID{} && !e.Taken.After(k.Taken) }
	if len(h.backups) == 0 && !slices.ContainsFunc(h.marks, traced) && !has(h.notes, k.ID) {
		return Bare, nil, nil
	}
	left := slices.DeleteFunc(Listed(h.backups), func(e Entry) bool { return e.Err != nil })
	if len(left) > 0 {
		last = &left[len(left)-1]
	}
	if has(h.notes, k.ID) || last != nil && k.precedes(*last) {
		return Ended, last, nil
	}
	return Missing, last, nil
}

// Begun reports, for each of the ids, whether the store has a sign that this backup of a volume was made there: a
// mark that it runs, a note, or its manifest.
func (s *Store) Begun(ctx context.Context, v block.VolumeID, ids []ID) ([]bool, error) {
	out := make([]bool, len(ids))
	for _, folder := range []string{running, manifests, removed} {
		if !slices.Contains(out, false) {
			break
		}
		all, err := s.entries(ctx, v, folder)
		if err != nil {
			return nil, err
		}
		for i, id := range ids {
			out[i] = out[i] || has(all, id)
		}
	}
	return out, nil
}
