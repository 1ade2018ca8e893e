package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// Name returns the volume's name when the backup was made, or "" if the manifest cannot be read.
func (e Entry) Name() string {
	if e.Manifest == nil {
		return ""
	}
	return e.Manifest.Name
}

// abbreviates reports whether text is a UUID, or enough of its beginning.
func abbreviates(text string, id fmt.Stringer) bool {
	return len(text) >= shortID && strings.HasPrefix(id.String(), strings.ToLower(text))
}

// Is reports whether text is the backup's id, whole or short.
func (e Entry) Is(text string) bool { return abbreviates(text, e.ID) }

func (e Entry) called(name string) bool {
	return e.Manifest != nil && strings.EqualFold(e.Name(), name)
}

// Select returns the History of each volume that text may mean: those that had this name in one of their backups, or
// else the one with this UUID, whole or short. If text is the id of a backup, it returns only that backup. The error
// is of kind NotFound if there is nothing, or that of an unreadable manifest which may be meant.
func (s *Store) Select(ctx context.Context, text string) ([][]Entry, error) {
	if id, err := block.ParseUUID(text); err == nil {
		if found, err := s.histories(ctx, []block.VolumeID{id}); err != nil || len(found) > 0 {
			return found, err
		}
	}
	all, err := s.Histories(ctx)
	if err != nil {
		return nil, err
	}
	var named, identified [][]Entry
	var bad []error
	for _, of := range all {
		if slices.ContainsFunc(of, func(e Entry) bool { return e.called(text) }) {
			named = append(named, of)
		}
		if abbreviates(text, of[0].Volume) {
			identified = append(identified, of)
		}
		for _, e := range of {
			if e.Is(text) {
				identified = append(identified, []Entry{e})
			}
		}
		if last := of[len(of)-1]; last.Err != nil {
			bad = append(bad, last.Err)
		}
	}
	switch {
	case len(named) > 0:
		return named, nil
	case len(identified) > 1:
		return nil, block.Errorf(block.Invalid,
			"%d ids in %s begin with %s: write more of it, as `firn backup ls --json` shows it",
			len(identified), s, text)
	case len(identified) == 1:
		return identified, nil
	case len(bad) > 0:
		return nil, errors.Join(bad...)
	}
	return nil, s.noBackup(text)
}

func (s *Store) noBackup(volume string) error {
	return block.Errorf(block.NotFound, "%s has no backup of %s: `firn backup ls` shows what it has", s, volume)
}

// Ambiguous returns the error for a name that several volumes had.
func (s *Store) Ambiguous(name string, volumes [][]Entry) error {
	ids := make([]string, len(volumes))
	for i, of := range volumes {
		ids[i] = of[0].Volume.String()
		if e, ok := lastReadable(of); ok {
			ids[i] += fmt.Sprintf(" (%s, cluster %.8s)", e.Date.Local().Format(time.DateTime), e.Manifest.Cluster)
		}
	}
	return block.Errorf(block.Invalid,
		"%s has backups of %d volumes that were called %s: write one of these UUIDs instead, each shown with its last backup: %s",
		s, len(volumes), name, strings.Join(ids, ", "))
}

// Find returns a volume's newest backup that was taken no later than the cutoff time `until`. The argument
// volume is as for Select. A name is first looked for in each volume's newest backup up to the cutoff, and then in
// the older ones. A removed backup is found by its id, or as upTo says. The error is of kind NotFound if there is
// no match, and Invalid if several volumes had that name.
func (s *Store) Find(ctx context.Context, volume string, until time.Time) (*Manifest, error) {
	found, err := s.lastCalled(ctx, volume, until)
	if err == nil && len(found) == 0 {
		found, err = s.Select(ctx, volume)
	}
	if err != nil {
		return nil, err
	}
	byName := slices.ContainsFunc(slices.Concat(found...), func(e Entry) bool { return e.called(volume) })
	if e := found[0][0]; !byName && e.Is(volume) {
		return chosen(e, found[0])
	}
	var lately, once [][]Entry // the backups up to the cutoff, of volumes that had the name then or before
	var first time.Time
	match := func(e Entry) bool { return !byName || e.called(volume) }
	for _, of := range found {
		intime := upTo(of, until)
		if last, _ := lastReadable(intime); len(intime) > 0 && match(last) {
			lately = append(lately, intime)
		}
		if slices.ContainsFunc(intime, match) {
			once = append(once, intime)
		}
		for _, e := range Listed(of) {
			if match(e) && (first.IsZero() || e.Date.Before(first)) {
				first = e.Date
			}
		}
	}
	if len(lately) == 0 {
		lately = once
	}
	switch {
	case len(lately) > 1:
		return nil, s.Ambiguous(volume, lately)
	case len(lately) == 0 && first.IsZero():
		return nil, s.noBackup(volume)
	case len(lately) == 0:
		return nil, block.Errorf(block.NotFound, "the first backup of %s in %s is of %s: name that date, or a later one",
			volume, s, first.Local().Format(time.DateTime))
	}
	of := lately[0]
	i := len(of) - 1
	for !match(of[i]) && of[i].Err == nil { // an unreadable manifest may be the match
		i--
	}
	if good, ok := lastReadable(of[:i]); ok && of[i].Err != nil {
		return nil, block.Wrap(block.KindOf(of[i].Err), of[i].Err,
			"the backup of %s cannot be read; for the one before it, of %s, write %s instead of %s",
			of[i].Taken.Local().Format(DateFormat), good.Taken.Local().Format(DateFormat), good.ID.Short(), volume)
	}
	whole := found[slices.IndexFunc(found, func(all []Entry) bool { return all[0].Volume == of[0].Volume })]
	m, err := chosen(of[i], whole)
	newer := whole[slices.IndexFunc(whole, func(e Entry) bool { return e.ID == of[i].ID })+1:]
	for _, e := range slices.Backward(newer) {
		if err == nil && e.Removed && e.Err == nil && !e.Date.After(until) {
			m.Warnings = append(m.Warnings, fmt.Sprintf(
				"the backup of %s is nearer to that date; it is removed, but not yet deleted: for that one, write %s instead of %s",
				e.Taken.Local().Format(DateFormat), e.ID.Short(), volume))
			break
		}
	}
	return m, err
}

// chosen returns the manifest of e, with warnings about e and the other backups of its volume.
func chosen(e Entry, all []Entry) (*Manifest, error) {
	if e.Err != nil {
		return nil, e.Err
	}
	m := *e.Manifest
	for _, other := range all {
		if other.Doubt != "" && (!other.Removed || other.ID == e.ID) {
			m.Warnings = append(m.Warnings, other.Warning())
		}
	}
	if e.Removed {
		m.Warnings = append(m.Warnings, e.String()+" is removed: a prune may delete its data at any time")
	}
	return &m, nil
}

// upTo returns the backups up to the newest listed one that was taken no later than until, or else the newest removed
// one. A backup with a wrong date counts by its estimated one. If until names the minute that lists show for a backup
// that is removed or wrongly dated, and for no other, the result ends with that backup.
func upTo(all []Entry, until time.Time) []Entry {
	listed, gone, shown := 0, 0, 0 // each is the length of a possible result
	for i, e := range all {
		switch {
		case e.Date.After(until):
		case e.Removed:
			gone = i + 1
		default:
			listed = i + 1
		}
		if !e.Taken.After(until) && until.Sub(e.Taken) < time.Minute &&
			(!e.Removed || shown == 0 || all[shown-1].Removed) {
			shown = i + 1
		}
	}
	n := cmp.Or(shown, listed, gone)
	if n == 0 {
		return nil
	}
	return append(Listed(all[:n-1]), all[n-1])
}

func lastReadable(all []Entry) (Entry, bool) {
	for _, e := range slices.Backward(all) {
		if e.Err == nil {
			return e, true
		}
	}
	return Entry{}, false
}

// lastCalled is a shortcut for Select that reads few manifests of the other volumes. It returns the History of each
// volume whose newest backup up to the cutoff has the name.
func (s *Store) lastCalled(ctx context.Context, name string, until time.Time) ([][]Entry, error) {
	if _, err := block.ParseUUID(name); err == nil {
		return nil, nil
	}
	volumes, err := s.Volumes(ctx)
	if err != nil {
		return nil, err
	}
	likely := make([]bool, len(volumes))
	err = eachWith(ctx, searchers, len(volumes), func(ctx context.Context, i int) error {
		all, err := s.entries(ctx, volumes[i], manifests)
		if err != nil || len(all) == 0 {
			return err
		}
		// Whichever clock was wrong, the newest backup is the last by one of them, or the one before that.
		n := len(slices.DeleteFunc(slices.Clone(all), func(e Entry) bool { return e.Taken.After(until) }))
		received := slices.MaxFunc(all, func(a, b Entry) int { return a.Stored.Compare(b.Stored) })
		for _, e := range slices.Compact(append(all[max(0, n-2):n:n], received)) {
			m, err := s.Manifest(ctx, e)
			if likely[i] = isBad(err) || err == nil && strings.EqualFold(m.Name, name); likely[i] {
				return nil
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	var some []block.VolumeID
	for i, v := range volumes {
		if likely[i] {
			some = append(some, v)
		}
	}
	found, err := s.histories(ctx, some)
	return slices.DeleteFunc(found, func(of []Entry) bool {
		last, _ := lastReadable(upTo(of, until))
		return !last.called(name)
	}), err
}
