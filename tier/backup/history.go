package backup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// backupHistory is what a store says about the backups of one volume.
type backupHistory struct {
	volume block.VolumeID
	// backups has an entry for each backup with a manifest, in the order of succession.
	backups []Entry
	// marks and notes are the contents of running/ and removed/, in the order of their names.
	marks, notes []Entry
}

// isBad reports whether err means that an object is unusable, as opposed to a failure of the store.
func isBad(err error) bool {
	return isDamage(err) || errors.Is(err, block.Unsupported) || errors.Is(err, tier.ErrUnreadable) ||
		errors.Is(err, tier.ErrArchived)
}

// survey reads the history of a volume. It lists the marks first, so a backup that ends meanwhile is seen as
// running, as complete, or as both.
func (s *Store) survey(ctx context.Context, v block.VolumeID) (h *backupHistory, err error) {
	h = &backupHistory{volume: v}
	if h.marks, err = s.entries(ctx, v, running); err != nil {
		return nil, err
	}
	if h.notes, err = s.entries(ctx, v, removed); err != nil {
		return nil, err
	}
	all, err := s.entries(ctx, v, manifests)
	if err != nil {
		return nil, err
	}
	err = eachWith(ctx, searchers, len(all), func(ctx context.Context, i int) error {
		e := &all[i]
		e.Manifest, e.Err = remembered(s, e.name, func() (*Manifest, error) { return s.Manifest(ctx, *e) })
		if isBad(e.Err) {
			return nil
		}
		return e.Err
	})
	if err != nil {
		return nil, err
	}
	if gone := func(e Entry) bool { return errors.Is(e.Err, block.NotFound) }; slices.ContainsFunc(all, gone) {
		still, err := s.entries(ctx, v, manifests) // a prune may have deleted them since the listing
		if err != nil {
			return nil, err
		}
		all = slices.DeleteFunc(all, func(e Entry) bool { return gone(e) && !has(still, e.ID) })
	}
	h.backups = originals(all)
	if err := s.sortBySuccession(ctx, h); err != nil {
		return nil, err
	}
	for i := range h.backups {
		h.backups[i].Removed = h.unlisted(i)
	}
	return h, nil
}

// Remember makes s read the manifest of each listed backup only once from now on, and drops what it has remembered
// so far. It is for the time of one backup, which asks for the history several times. Checks must not use it.
func (s *Store) Remember() { s.RememberIn(&Memory{}) }

// Memory holds the manifests that were read from one store. The zero value is empty.
type Memory struct{ read sync.Map }

// RememberIn is like Remember, with a memory that may serve a series of backups.
func (s *Store) RememberIn(m *Memory) { s.memory.Store(&m.read) }

// remembered calls read, unless Remember was called and a read with the same key has succeeded since.
func remembered[T any](s *Store, key any, read func() (T, error)) (T, error) {
	memory := s.memory.Load()
	if memory == nil {
		return read()
	}
	if v, ok := memory.Load(key); ok {
		return v.(T), nil
	}
	v, err := read()
	if err == nil {
		memory.Store(key, v)
	}
	return v, err
}

// originals returns one entry for each id: of several, the readable one that the store received first.
func originals(all []Entry) (out []Entry) {
	at := map[ID]int{}
	for _, e := range all {
		i, seen := at[e.ID]
		switch {
		case !seen:
			at[e.ID], out = len(out), append(out, e)
		case e.Err == nil && (out[i].Err != nil || e.Stored.Before(out[i].Stored)):
			out[i] = e
		}
	}
	return out
}

// isNewest reports whether no backup is known to follow the i-th. That holds for several if they ran at once.
func (h *backupHistory) isNewest(i int) bool {
	last := len(h.backups) - 1
	n := h.backups[i].sequence()
	return i == last || n > 0 && n < maxSequence && n == h.backups[last].sequence()
}

// unlisted reports whether the i-th backup is removed. Keys that only add objects can write a note, too, so a note
// counts only where prune could have written it: prune never removes the newest backup, dates its notes truly, and
// deletes the marks of those that it removes. Older builds left the marks.
func (h *backupHistory) unlisted(i int) bool {
	e := h.backups[i]
	note, noted := h.note(e.ID)
	if !noted || h.isNewest(i) {
		return false
	}
	backdated := note.Stored.Sub(note.Taken) > aliveFor/2
	if has(h.marks, e.ID) {
		return e.sequence() == 0 && !backdated
	}
	return !backdated || note.Stored.Sub(e.Stored).Abs() < resumeFor // in a copy of a store, all objects are new
}

// note returns the last note about a backup, with the latest times that any of its notes has.
func (h *backupHistory) note(id ID) (last Entry, ok bool) {
	for _, e := range h.notes {
		if e.ID == id {
			e.Stored = later(e.Stored, last.Stored)
			last, ok = e, true
		}
	}
	return last, ok
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// History returns the backups of a volume in the order of succession, oldest first, with those that are removed and
// not yet deleted.
func (s *Store) History(ctx context.Context, v block.VolumeID) ([]Entry, error) {
	h, err := s.survey(ctx, v)
	if err != nil {
		return nil, err
	}
	return h.backups, nil
}

// Backups returns the backups of a volume in the order of succession, oldest first, without those that were removed.
func (s *Store) Backups(ctx context.Context, v block.VolumeID) ([]Entry, error) {
	all, err := s.History(ctx, v)
	return Listed(all), err
}

// Listed returns the entries that are not removed.
func Listed(all []Entry) []Entry {
	return slices.DeleteFunc(slices.Clone(all), func(e Entry) bool { return e.Removed })
}

// Histories returns the History of each volume that has backups.
func (s *Store) Histories(ctx context.Context) ([][]Entry, error) {
	volumes, err := s.Volumes(ctx)
	if err != nil {
		return nil, err
	}
	return s.histories(ctx, volumes)
}

func (s *Store) histories(ctx context.Context, volumes []block.VolumeID) ([][]Entry, error) {
	out := make([][]Entry, len(volumes))
	err := each(ctx, len(volumes), func(ctx context.Context, i int) (err error) {
		out[i], err = s.History(ctx, volumes[i])
		return err
	})
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(out, func(all []Entry) bool { return len(all) == 0 }), nil
}

// All returns the manifests of all backups, by volume, oldest first. bad has an error for each manifest
// that cannot be read.
func (s *Store) All(ctx context.Context) (all []*Manifest, bad []error, err error) {
	found, err := s.Histories(ctx)
	all, bad = Manifests(Listed(slices.Concat(found...)))
	return all, bad, err
}

// Manifests returns the manifests of the entries, and an error for each that cannot be read.
func Manifests(entries []Entry) (all []*Manifest, bad []error) {
	for _, e := range entries {
		if e.Err != nil {
			bad = append(bad, e.Err)
		} else {
			all = append(all, e.Manifest)
		}
	}
	return all, bad
}

// number gives a new backup its place after all complete ones, and after m.Sequence. The caller has marked it as
// running, so from now on Remove spares what it builds on; number fails if Remove came first.
func (s *Store) number(ctx context.Context, m, base *Manifest) error {
	s.responded.Store(true)
	all, err := s.History(ctx, m.Volume)
	if err != nil {
		return err
	}
	highest, unread := min(m.Sequence, maxSequence), uint64(0)
	if base != nil && base.Volume == m.Volume {
		if !has(all, base.ID) {
			return s.baseGone()
		}
		highest = max(highest, base.Sequence)
	}
	unordered := func(e Entry) bool { return cmp.Or(e.sequence(), maxSequence) == maxSequence }
	var ahead []Entry // no number puts them before m, and their dates would put them after it
	for _, e := range all {
		highest = max(highest, e.sequence())
		if e.Err != nil {
			unread++
		}
		if unordered(e) && !e.Taken.Before(m.Taken) {
			ahead = append(ahead, e)
		}
	}
	m.Sequence, m.Follows = min(highest+unread+1, maxSequence), nil
	slices.SortFunc(ahead, func(a, b Entry) int { return b.Taken.Compare(a.Taken) })
	for _, e := range slices.Concat(all[max(0, len(all)-1):], ahead) {
		if len(m.Follows) < maxFollows && unordered(e) && !slices.Contains(m.Follows, e.ID) {
			m.Follows = append(m.Follows, e.ID)
		}
	}
	return nil
}
