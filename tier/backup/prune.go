package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"firn.io/firn/internal/block"
)

// Keep is a retention policy for a volume's backups. Each rule has a count N and a period, such as a day. It
// keeps the newest backup in each of the last N periods that have a backup.
type Keep []rule

type rule struct {
	count  int
	period func(time.Time) string
}

var periods = map[string]func(time.Time) string{
	"h": func(t time.Time) string { return t.Format("2006-01-02 15") },
	"d": func(t time.Time) string { return t.Format(time.DateOnly) },
	"w": func(t time.Time) string { year, week := t.ISOWeek(); return fmt.Sprint(year, week) },
	"m": func(t time.Time) string { return t.Format("2006-01") },
	"y": func(t time.Time) string { return t.Format("2006") },
}

// ParseKeep parses a list such as 7d,4w,12m: hours, days, weeks, months and years.
func ParseKeep(text string) (k Keep, err error) {
	for _, word := range strings.Split(text, ",") {
		word = strings.TrimSpace(word)
		n, bad := strconv.Atoi(word[:max(0, len(word)-1)])
		if bad != nil || n < 1 || periods[word[len(word)-1:]] == nil {
			return nil, block.Errorf(block.Invalid,
				"%q does not say what to keep: write 7d,4w,12m for the newest backup of each of 7 days, 4 weeks and 12 months (also h, y)",
				text)
		}
		k = append(k, rule{n, periods[word[len(word)-1:]]})
	}
	return k, nil
}

// surplus returns the entries that no rule keeps. Every rule keeps the newest one.
func (k Keep) surplus(all []Entry, zone *time.Location) []Entry {
	kept := map[ID]bool{}
	for _, r := range k {
		seen := map[string]bool{}
		for _, e := range slices.Backward(all) {
			if p := r.period(cmp.Or(e.Date, e.Taken).In(zone)); !seen[p] && len(seen) < r.count {
				seen[p], kept[e.ID] = true, true
			}
		}
	}
	return slices.DeleteFunc(slices.Clone(all), func(e Entry) bool { return kept[e.ID] })
}

// Pruned is the result of Prune.
type Pruned struct {
	// Removed lists the backups that were removed. Objects that no other backup needs are deleted a day later.
	Removed []Entry
	// Deleted counts the objects that were deleted.
	Deleted int
}

// Prune removes the backups of a volume that the retention policy does not keep. It deletes objects that no
// backup has needed for a day, and the leftovers of backups that died. Backups may run at the same time.
func (s *Store) Prune(ctx context.Context, v block.VolumeID, keep Keep) (out Pruned, err error) {
	marks, err := s.entries(ctx, v, running)
	if err != nil {
		return out, err
	}
	gone, err := s.entries(ctx, v, removed)
	if err != nil {
		return out, err
	}
	finished, err := s.History(ctx, v)
	if err != nil {
		return out, err
	}
	// Only the retention policy (keep) decides which backups are removed. A removal note just records the
	// time of removal. If notes decided, anyone who can add objects could forge a note and have any
	// backup deleted.
	surplus := keep.surplus(finished, s.now().Location())
	for _, e := range gone {
		if has(finished, e.ID) && !has(surplus, e.ID) {
			if err := s.delete(ctx, folderOf(v)+removed+e.stamped()); err != nil {
				return out, err
			}
		}
	}
	for _, e := range surplus {
		if has(gone, e.ID) {
			continue
		}
		if err := s.noteRemoval(ctx, v, e.ID); err != nil {
			return out, err
		}
		out.Removed = append(out.Removed, e)
	}

	runs := slices.DeleteFunc(slices.Clone(marks), func(e Entry) bool { return !s.isAlive(e) || has(finished, e.ID) })
	expired := slices.DeleteFunc(slices.Clone(gone), func(e Entry) bool {
		return s.isAlive(e) || has(finished, e.ID) && !has(surplus, e.ID) ||
			slices.ContainsFunc(runs, func(r Entry) bool { return r.base == e.ID })
	})
	needed := slices.DeleteFunc(slices.Clone(finished), func(e Entry) bool { return has(expired, e.ID) })
	all, bad := Manifests(needed)
	if err = errors.Join(bad...); err != nil {
		return out, block.Wrap(block.KindOf(err), err,
			"nothing of volume %s is deleted, because nobody knows what a damaged backup needs; remove its manifest if `firn backup verify` says the same",
			v)
	}
	// Leave the objects of unknown backups alone: they may have started a moment ago.
	known := func(id ID) bool { return !has(runs, id) && (has(finished, id) || has(gone, id) || has(marks, id)) }

	// Delete the manifest first, so that no manifest outlives its objects. Delete the removal note last.
	for _, e := range finished {
		if has(expired, e.ID) {
			if err := s.delete(ctx, folderOf(v)+manifests+e.stamped()); err != nil {
				return out, err
			}
		}
	}
	folders, err := s.list(ctx, folderOf(v))
	if err != nil {
		return out, err
	}
	used := map[ID]bool{}
	for _, folder := range folders {
		part, err := strconv.Atoi(strings.TrimSuffix(folder, "/"))
		if err != nil {
			continue
		}
		n, err := s.prunePart(ctx, v, part, all, known, used)
		if out.Deleted += n; err != nil {
			return out, err
		}
	}
	// Objects may outlive the backup that stored them. That backup must stay known until they are deleted.
	for _, id := range slices.SortedFunc(maps.Keys(used), func(a, b ID) int { return bytes.Compare(a[:], b[:]) }) {
		if !has(finished, id) && !has(gone, id) && !has(runs, id) {
			if err := s.noteRemoval(ctx, v, id); err != nil {
				return out, err
			}
		}
	}
	for _, e := range marks {
		// A killed backup leaves a snapshot. A later backup removes it only if it finds the mark (see Superseded).
		tidied := slices.ContainsFunc(finished,
			func(f Entry) bool { return f.ID == e.ID || f.Taken.Sub(e.Taken) > markEvery })
		if !s.isAlive(e) && (tidied || has(gone, e.ID)) || has(surplus, e.ID) && !has(runs, e.ID) {
			if err := s.delete(ctx, folderOf(v)+running+e.stamped()+"-"+e.base.String()); err != nil {
				return out, err
			}
		}
	}
	for _, e := range expired {
		if used[e.ID] {
			continue
		}
		if err := s.delete(ctx, folderOf(v)+removed+e.stamped()); err != nil {
			return out, err
		}
	}
	return out, nil
}

func (s *Store) noteRemoval(ctx context.Context, v block.VolumeID, id ID) error {
	note := Entry{ID: id, Taken: s.now()}
	return s.put(ctx, folderOf(v)+removed+note.stamped(), []byte("this backup is removed\n"))
}

func has(all []Entry, id ID) bool {
	return slices.ContainsFunc(all, func(e Entry) bool { return e.ID == id })
}

func (s *Store) delete(ctx context.Context, name string) error {
	_, err := insist(ctx, s, func() (struct{}, error) { return struct{}{}, s.bucket.Delete(ctx, name) })
	return err
}

// prunePart deletes a part's objects and tables that none of the given manifests needs. It deletes only those
// written by a backup that is known to have ended, as reported by the callback known. It adds to the set used
// each backup that has stored a needed object.
func (s *Store) prunePart(ctx context.Context, v block.VolumeID, part int, all []*Manifest,
	known func(ID) bool, used map[ID]bool) (int, error) {
	needed := map[string]bool{}
	for _, m := range all {
		t, err := s.table(ctx, m, part)
		if err != nil {
			return 0, block.Wrap(block.KindOf(err), err,
				"nothing more of volume %s is deleted, because nobody knows what a damaged backup needs", v)
		}
		needed[tableName(v, m.ID, part)] = true
		for i, objects := range t {
			for _, o := range objects {
				needed[objectName(v, block.Chunk(part*PartChunks+i), o.Backup)] = true
				used[o.Backup] = true
			}
		}
	}
	folder := partOf(v, part)
	names, err := s.bucket.Next(ctx, folder, "", math.MaxInt) // unlike List, it includes unfinished uploads
	if err != nil {
		return 0, err
	}
	names = slices.DeleteFunc(names, func(name string) bool {
		_, of, _ := strings.Cut(strings.TrimPrefix(name, folder), "-")
		var id ID
		return id.UnmarshalText([]byte(of)) != nil || needed[name] || !known(id)
	})
	var deleted atomic.Int64
	err = each(ctx, len(names), func(ctx context.Context, i int) error {
		err := s.delete(ctx, names[i])
		if err == nil {
			deleted.Add(1)
		}
		return err
	})
	return int(deleted.Load()), err
}
