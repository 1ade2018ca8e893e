package backup

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// RemoveOptions say which backups Remove deletes.
type RemoveOptions struct {
	Location
	// Volume is a volume's name or UUID, or the id of one backup.
	Volume string
	// Backups are ids or dates. All stands for all backups of the volume.
	Backups []string
	All     bool
	// Force, with All, also deletes what killed backups have stored in the last day.
	Force bool
	// Unpin also deletes backups that a live restore or a standby has pinned.
	Unpin  bool
	DryRun bool
	// Confirm, if set, is asked before anything is deleted, and ends the work with its error.
	Confirm func(url string, volume block.VolumeID, chosen []store.Entry) error
}

// Remove deletes backups of one volume for good. It may return a result with an error, if it has done a part.
func Remove(ctx context.Context, r image.Remote, o RemoveOptions) (*store.Pruned, error) {
	switch {
	case o.All && len(o.Backups) > 0:
		return nil, block.Errorf(block.Invalid, "--all deletes all backups of the volume: give either that, or name some")
	case o.Force && !o.All:
		return nil, block.Errorf(block.Invalid, "--force goes only with --all")
	}
	s, err := openStore(r, o.Location, "")
	if err != nil {
		return nil, err
	}
	var v block.VolumeID
	var chosen []store.Entry
	err = r.Waiting(ctx, "reading the backups", func(ctx context.Context) (err error) {
		v, chosen, err = choose(ctx, s, o.Volume, o.Backups, o.All)
		return err
	})
	if err != nil {
		return nil, err
	}
	what := store.Removal{Leftovers: o.All, Force: o.Force, Unpin: o.Unpin, DryRun: o.DryRun}
	for _, e := range chosen {
		what.Backups = append(what.Backups, e.ID)
	}
	if o.Unpin {
		if err := warnOfPins(ctx, r, s, v, what.Backups); err != nil {
			return nil, err
		}
	}
	if o.Confirm != nil {
		if err := o.Confirm(s.String(), v, chosen); err != nil {
			return nil, err
		}
	}
	var done store.Pruned
	err = r.Waiting(ctx, "deleting backups", func(ctx context.Context) (err error) {
		done, err = s.Remove(ctx, v, what)
		return err
	})
	if err != nil && len(done.Erased)+done.Deleted == 0 {
		return nil, err
	}
	if !what.DryRun && (notifyRemoved(ctx, r, s, v, o.All) || unknown(ctx, r, chosen)) && err == nil {
		err = s.Forget(ctx, v)
	}
	if err != nil {
		err = block.Wrap(block.KindOf(err), err, "not all is deleted; `firn backup prune` deletes what no backup needs")
	}
	if done.Running > 0 {
		r.Warn("a backup of this volume runs, or was interrupted within the last day. " +
			"What it needs stays, until a later `firn backup prune` finds it unused")
	}
	return &done, err
}

// warnOfPins names those who lose the backups.
func warnOfPins(ctx context.Context, r image.Remote, s *store.Store, v block.VolumeID, going []store.ID) error {
	pins, err := s.Pins(ctx, v)
	for _, pin := range pins {
		if slices.Contains(going, pin.Backup) {
			r.Warnf("%s loses all that it has not yet copied of backup %s", pin.What, pin.Backup.Short())
		}
	}
	return err
}

// unknown reports whether the cluster that made the backups answers, and knows of no backup of their volume, as
// after the volume was deleted.
func unknown(ctx context.Context, r image.Remote, removed []store.Entry) bool {
	if r.Client == nil || len(removed) == 0 || removed[len(removed)-1].Manifest == nil {
		return false
	}
	m := removed[len(removed)-1].Manifest
	ctx, cancel := context.WithTimeout(ctx, optionalTime)
	defer cancel()
	status, err := progress.Call(ctx, r, "asking the cluster", r.Client.Admin.Status, &api.StatusRequest{})
	if err != nil || status.ClusterId != m.Cluster.String() {
		return false
	}
	// Lists leave out the volumes that the caller may not see.
	if _, err := r.Volume(ctx, m.Volume.String()); err != nil && !errors.Is(err, block.NotFound) {
		return false
	}
	all, older, err := lastBackups(ctx, r)
	return err == nil && !older &&
		!slices.ContainsFunc(all, func(last *api.LastBackup) bool { return last.VolumeId == m.Volume.String() })
}

// choose resolves words to backups of one volume. every stands for all of them.
func choose(ctx context.Context, s *store.Store, volume string,
	words []string, every bool) (v block.VolumeID, chosen []store.Entry, err error) {
	found, err := s.Select(ctx, volume)
	if id, bad := block.ParseUUID(volume); every && bad == nil && errors.Is(err, block.NotFound) {
		if there, _ := s.Volumes(ctx); slices.Contains(there, id) { // it has leftovers, but no backup
			return id, nil, nil
		}
	}
	if err != nil {
		return v, nil, err
	}
	all := slices.Concat(found...)
	last := all[len(all)-1]
	byID := len(all) == 1 && last.Is(volume) && !strings.EqualFold(last.Name(), volume)
	switch {
	case byID && (every || len(words) > 0):
		return v, nil, block.Errorf(block.Invalid,
			"%s is one backup: write the volume's name or UUID in its place", volume)
	case byID:
		return last.Volume, all, nil
	case !every && len(words) == 0:
		return v, nil, block.Errorf(block.Invalid,
			"say which backups of %s go: add ids or dates as `firn backup ls` shows them, or --all", volume)
	case every && len(found) > 1:
		return v, nil, s.Ambiguous(volume, found)
	case every:
		called := func(e store.Entry) bool { return strings.EqualFold(e.Name(), volume) }
		if last.Err == nil && !called(last) && slices.ContainsFunc(all, called) {
			return v, nil, block.Errorf(block.Invalid,
				"the volume that was called %s is called %s in its newest backup: write that name, or its UUID %s",
				volume, last.Name(), last.Volume)
		}
		return last.Volume, all, nil
	}
	for _, word := range words {
		e, err := pick(all, word, time.Local)
		if err != nil {
			return v, nil, err
		}
		if len(chosen) > 0 && e.Volume != chosen[0].Volume {
			return v, nil, s.Ambiguous(volume, found)
		}
		if !Among(chosen, e) {
			chosen = append(chosen, e)
		}
	}
	return chosen[0].Volume, chosen, nil
}

// pick returns the one backup that has this id, or was taken on this day, in this minute or in this second.
func pick(all []store.Entry, word string, zone *time.Location) (store.Entry, error) {
	word = strings.TrimSpace(word)
	found := slices.DeleteFunc(slices.Clone(all), func(e store.Entry) bool { return !e.Is(word) })
	if begin, next, err := parseDate(word, zone); len(found) == 0 && err == nil {
		found = slices.DeleteFunc(slices.Clone(all), func(e store.Entry) bool {
			// A list shows the same date twice when the clocks go back.
			return e.Taken.In(zone).Format(minutes) != word && (e.Taken.Before(begin) || !e.Taken.Before(next))
		})
		if listed := store.Listed(found); len(listed) > 0 {
			found = listed
		}
	}
	switch len(found) {
	case 0:
		return store.Entry{}, block.Errorf(block.NotFound,
			"%q is neither the id nor the date of a backup of this volume: `firn backup ls` shows them", word)
	case 1:
		return found[0], nil
	}
	titles := make([]string, len(found))
	for i, e := range found {
		titles[i] = Title(e)
	}
	return store.Entry{}, block.Errorf(block.Invalid, "%d backups match %s, so write their ids: %s", len(found), word,
		strings.Join(titles, ", "))
}
