package backup

import (
	"context"
	"errors"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// Removal says which backups of a volume to delete.
type Removal struct {
	Backups []ID
	// Leftovers also deletes what backups without a manifest have stored, unless they run, although the next backup
	// could reuse it.
	Leftovers bool
	// Force takes no backup for a running one, and so deletes all that no manifest needs.
	Force bool
	// Unpin also deletes backups that are pinned. Whatever still reads them loses its data.
	Unpin bool
	// DryRun changes nothing, and reports what would be done.
	DryRun bool
}

// Remove deletes backups for good, and all objects that no other backup needs. It works in a full store. It refuses
// to delete the last whole backup if damaged ones would stay (O1). Backups may run at the same time, unless
// Force is set.
func (s *Store) Remove(ctx context.Context, v block.VolumeID, what Removal) (Pruned, error) {
	p, err := s.newPruner(ctx, v, what.DryRun)
	if err != nil {
		return Pruned{}, err
	}
	p.hurry, p.ignoreRuns, p.leftovers = true, what.Force, what.Leftovers
	err = p.remove(ctx, what)
	return p.out, errors.Join(err, p.lockError())
}

func (p *pruner) remove(ctx context.Context, what Removal) error {
	goes := func(e Entry) bool { return slices.Contains(what.Backups, e.ID) }
	stays := func(e Entry) bool { return !goes(e) && !e.Removed }
	for known := -1; known < len(p.damage); {
		known = len(p.damage)
		if err := p.readSuccessors(ctx, p.backupHistory, goes, stays, p.damageFindings); err != nil {
			return err
		}
	}
	some := func(is func(Entry) bool, whole bool) int {
		return slices.IndexFunc(p.backups, func(e Entry) bool { return is(e) && whole == (p.damage[e.ID] == nil) })
	}
	if i := some(stays, false); i >= 0 && some(stays, true) < 0 && some(goes, true) >= 0 {
		return block.Errorf(block.Corrupt,
			"nothing is removed, because only damaged backups would stay: make a new one first, or name those, too; %s: %v",
			p.backups[i], p.damage[p.backups[i].ID])
	}
	if err := p.overrulePins(ctx, what); err != nil {
		return err
	}
	if what.Leftovers {
		failed := func(e Entry) bool { return has(p.notes, e.ID) && !has(p.backups, e.ID) }
		// A backup that reuses the objects of a failed one names it as a base, which still protects them.
		if err := p.deleteAll(ctx, p.marks, failed); err != nil {
			return err
		}
		err := p.eachPart(ctx, func(_ int, owners map[string]ID) error {
			for _, id := range owners {
				p.owners[id] = true
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	var all, left []Entry
	for _, e := range p.backups {
		if goes(e) {
			all = append(all, e)
		} else {
			left = append(left, e)
		}
	}
	if n := len(left); n > 0 && left[n-1].Removed { // the newest backup is always listed
		if err := p.relist(ctx, left[n-1]); err != nil {
			return err
		}
	}
	return p.erase(ctx, all)
}

// Forget deletes the notes of a volume that has nothing else left in the store. Call it once no cluster will look for
// the volume's backups.
func (s *Store) Forget(ctx context.Context, v block.VolumeID) error {
	p := &pruner{Store: s, backupHistory: &backupHistory{volume: v}, damageFindings: &damageFindings{}}
	folders, err := s.listTwice(ctx, dirOf(v))
	if err != nil {
		return err
	}
	for folder := range folders {
		if folder == removed || !strings.HasSuffix(folder, "/") {
			continue
		}
		if found, err := s.listTwice(ctx, dirOf(v)+folder); err != nil || len(found) > 0 {
			return err
		}
	}
	notes, err := s.entries(ctx, v, removed)
	if err == nil {
		err = p.deleteAll(ctx, notes, func(Entry) bool { return true })
	}
	if err = errors.Join(err, p.lockError()); err != nil || !strings.HasPrefix(s.String(), "file:") {
		return err
	}
	// A file system still has the empty folders. It refuses to delete one that has been filled again.
	for folder := range folders {
		if strings.HasSuffix(folder, "/") {
			_ = s.bucket.Delete(ctx, dirOf(v)+strings.TrimSuffix(folder, "/"))
		}
	}
	_ = s.bucket.Delete(ctx, strings.TrimSuffix(dirOf(v), "/"))
	return nil
}
