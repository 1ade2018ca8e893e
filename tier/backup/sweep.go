package backup

import (
	"context"
	"encoding/binary"
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// lastNoteFor is how long the note about a volume's newest backup stays if no other backup follows.
const lastNoteFor = 90 * 24 * time.Hour

// sweepResult is what a sweep has learned about the backups that stored the objects.
type sweepResult struct {
	// runs holds the running backups and their bases. known holds those that are not new.
	runs, known map[ID]bool
	// used holds those with an object that a manifest needs. left holds those with any other object that stays.
	used, left map[ID]bool
}

// erase deletes the manifests of the given backups, and then all that no backup needs.
func (p *pruner) erase(ctx context.Context, all []Entry) error {
	if err := p.checkUnpinned(ctx, all); err != nil {
		return err
	}
	for _, e := range all {
		if !e.Removed && !has(p.out.Removed, e.ID) {
			// The note lets a later prune finish the work. A full store must do without it.
			text := noteRemoved
			if p.isNewest(slices.IndexFunc(p.backups, func(b Entry) bool { return b.ID == e.ID })) {
				text = noteLast
			}
			if err := p.noteRemoval(ctx, e.ID, text); err != nil && !errors.Is(err, tier.ErrFull) {
				return err
			}
		}
		// The marks go first: without a manifest, they would invite the next backup to reuse the objects.
		if err := p.deleteAll(ctx, p.marks, func(mark Entry) bool { return mark.ID == e.ID }); err != nil {
			return err
		}
		done, err := p.delete(ctx, e.name)
		if err != nil {
			return err
		}
		if p.ended[e.ID] = done; done && !e.Removed {
			p.out.Removed = append(p.out.Removed, e)
		}
		if done {
			p.out.Erased = append(p.out.Erased, e)
		}
	}
	if err := p.resurvey(ctx); err != nil {
		return err
	}
	if err := p.sweep(ctx); err != nil {
		return err
	}
	return p.repay(ctx)
}

// resurvey brings the history up to date after manifests were deleted. A backup that began before that is now seen
// to run, or to be complete. One that begins later finds that its base is gone.
func (p *pruner) resurvey(ctx context.Context) (err error) {
	before := p.backups
	p.earlier = p.holds
	if p.dryRun {
		p.backups = slices.DeleteFunc(slices.Clone(before), func(e Entry) bool { return p.ended[e.ID] })
		return nil
	}
	if p.backupHistory, err = p.survey(ctx, p.volume); err != nil {
		return err
	}
	if p.holds, err = p.provenHolds(ctx, p.volume); err != nil {
		return err
	}
	p.backups = slices.DeleteFunc(p.backups,
		func(e Entry) bool { return p.ended[e.ID] && errors.Is(e.Err, block.NotFound) })
	for _, e := range p.backups {
		if i := slices.IndexFunc(p.out.Erased, func(gone Entry) bool { return gone.name == e.name }); i >= 0 {
			p.out.Erased = slices.Delete(p.out.Erased, i, i+1)
			return block.Errorf(block.Unavailable, "%s has confirmed that %s is deleted, and still has it: repeat the command",
				p.Store, e.name)
		}
	}
	for _, e := range before { // that a manifest is no longer listed proves nothing
		if !p.ended[e.ID] && !has(p.backups, e.ID) {
			if _, noted := p.note(e.ID); !noted {
				p.backups = append(p.backups, e)
			}
		}
	}
	return nil
}

// sweep deletes the objects that no backup needs, and then the notes and marks that have done their work.
func (p *pruner) sweep(ctx context.Context) error {
	all, bad := Manifests(p.backups)
	if len(bad) > 0 {
		return p.blindError(bad[0])
	}
	w := sweepResult{map[ID]bool{}, map[ID]bool{}, map[ID]bool{}, map[ID]bool{}}
	busy := map[ID]bool{}
	for _, e := range p.marks {
		if w.known[e.ID] = true; p.isRun(e) {
			w.runs[e.ID], w.runs[e.base], busy[e.ID] = true, true, true
		}
	}
	p.out.Running = len(busy)
	for _, pin := range p.holds.pins {
		if !has(p.backups, pin.backup) { // it was pinned while its manifest was deleted
			w.runs[pin.backup] = true
			p.warnf("the data of backup %s stay for %s; only if that is gone for good, delete %s", pin.backup.Short(),
				p.holderOf(ctx, p.volume, pin).What, pin.name(p.volume))
		}
	}
	// A backup without a manifest has ended if that was noted a day ago. Until then its tables count, since
	// the store may merely fail to list the manifest.
	for _, e := range p.notes {
		last, _ := p.note(e.ID)
		w.known[e.ID], p.ended[e.ID] = true, p.ended[e.ID] || !w.runs[e.ID] && (p.hurry || p.isOld(last))
	}
	for _, e := range p.marks {
		p.ended[e.ID] = p.ended[e.ID] || e.base == e.ID && !w.runs[e.ID]
	}
	for id := range p.owners {
		w.known[id], p.ended[id] = true, p.ended[id] || p.leftovers && !w.runs[id]
	}
	for _, m := range all {
		w.known[m.ID], p.ended[m.ID] = true, false
	}
	var parts []int
	p.lending = lending{borrowers: map[block.VolumeID]*borrower{}}
	err := p.eachPart(ctx, func(part int, owners map[string]ID) error {
		parts = append(parts, part)
		return p.sweepPart(ctx, part, owners, all, w)
	})
	if err == nil {
		err = p.tidyHolds(ctx, parts, len(w.used)+len(w.left) == 0)
	}
	if err != nil {
		return err
	}
	return p.tidy(ctx, w)
}

// eachPart lists each part of the volume. It calls do with the backup that has stored each object, by their names.
func (p *pruner) eachPart(ctx context.Context, do func(part int, owners map[string]ID) error) error {
	folders, err := p.listTwice(ctx, dirOf(p.volume))
	if err != nil {
		return err
	}
	for _, folder := range slices.Sorted(maps.Keys(folders)) {
		part, err := strconv.Atoi(strings.TrimSuffix(folder, "/"))
		if err != nil || part < 0 || part >= parts(maxDiskBytes) {
			continue
		}
		folder, owners := partOf(p.volume, part), map[string]ID{}
		for range 2 { // unlike List, Next includes unfinished uploads
			names, err := insist(ctx, p.Store,
				func() ([]string, error) { return p.bucket.Next(ctx, folder, "", math.MaxInt) })
			if err != nil {
				return err
			}
			for _, name := range names {
				_, of, _ := strings.Cut(strings.TrimPrefix(name, folder), "-")
				var id ID
				if id.UnmarshalText([]byte(of)) == nil {
					owners[name] = id
				}
			}
		}
		if err := do(part, owners); err != nil {
			return err
		}
	}
	return nil
}

func (p *pruner) blindError(why error) error {
	return block.Wrap(block.KindOf(why), why,
		"no more objects of volume %s are deleted, because nobody knows what a damaged backup needs; `firn backup verify` names it",
		p.volume)
}

// sweepPart deletes those objects and tables of a part that no backup needs, if the backup that stored them is known
// and does not run.
func (p *pruner) sweepPart(ctx context.Context, part int, owners map[string]ID, all []*Manifest, w sweepResult) error {
	needed := map[string]bool{}
	need := func(id ID, t Table, users map[ID]bool) {
		p.mu.Lock()
		defer p.mu.Unlock()
		needed[tableName(p.volume, id, part)] = true
		for _, o := range t.chunkObjects(part) {
			if !o.borrowed() {
				needed[o.name(p.volume, o.chunk)], users[o.Backup] = true, true
			}
		}
	}
	err := each(ctx, len(all), func(ctx context.Context, i int) error {
		if _, ok := all[i].table(part); !ok {
			return nil
		}
		t, err := p.table(ctx, all[i], part)
		if isBad(err) {
			return p.blindError(err)
		}
		need(all[i].ID, t, w.used)
		return err
	})
	if err != nil {
		return err
	}
	for name, id := range owners {
		if name == tableName(p.volume, id, part) && !needed[name] && (w.runs[id] || !p.ended[id] && !p.ignoreRuns) {
			t, err := p.looseTable(ctx, name)
			if err != nil && !isDamage(err) {
				return err
			}
			need(id, t, w.left)
			w.left[id] = true
		}
	}
	var names []string
	for name, id := range owners {
		switch {
		case needed[name]:
		case w.runs[id] || !w.known[id] && !p.ended[id] && !p.ignoreRuns: // an unknown one may have begun a moment ago
			w.left[id] = true
		default:
			names = append(names, name)
		}
	}
	slices.Sort(names)
	if names, err = p.unlent(ctx, part, names, owners, w); err != nil {
		return err
	}
	return each(ctx, len(names), func(ctx context.Context, i int) error {
		done, err := p.delete(ctx, names[i])
		p.mu.Lock()
		defer p.mu.Unlock()
		if done {
			p.out.Deleted++
		} else {
			w.left[owners[names[i]]] = true
		}
		return err
	})
}

// looseTable reads a table for which no manifest is known.
func (p *pruner) looseTable(ctx context.Context, name string) (t Table, err error) {
	err = p.get(ctx, name, maxTableBytes, func(data []byte) (err error) {
		chunks := 0
		if len(data) >= tableHead {
			chunks = int(min(binary.LittleEndian.Uint32(data[tableHead-4:]), PartChunks))
		}
		t, err = parseTable(data, chunks)
		return err
	})
	return t, err
}

// tidy makes sure that each backup with objects in the store stays known, and deletes the other notes and marks.
func (p *pruner) tidy(ctx context.Context, w sweepResult) error {
	for id := range maps.Keys(w.used) {
		if !has(p.backups, id) && !has(p.notes, id) && !w.runs[id] {
			if err := p.noteRemoval(ctx, id, noteRemoved); err != nil && !errors.Is(err, tier.ErrFull) {
				return err
			}
		}
	}
	for id := range maps.Keys(w.left) {
		// A mark that names a backup as its own base starts the day after which it counts as ended. A note
		// would tell the cluster that a lost backup was removed on purpose. Listings without any manifest start no
		// such day: nothing shows that they work.
		unwanted := p.leftovers || len(p.backups) > 0 && !w.runs[id]
		if unwanted && !has(p.backups, id) && !has(p.notes, id) && !w.used[id] && !p.ended[id] && !p.dryRun {
			name := dirOf(p.volume) + running + Entry{ID: id, Taken: p.at}.stamped() + "-" + id.String()
			if err := p.put(ctx, name, []byte("this backup has no manifest\n")); err != nil &&
				!errors.Is(err, tier.ErrFull) {
				return err
			}
		}
	}
	err := p.deleteAll(ctx, p.marks, func(e Entry) bool {
		if i := slices.IndexFunc(p.backups, func(b Entry) bool { return b.ID == e.ID }); i >= 0 {
			return p.isOld(e) && !p.isEvidence(p.backups[i])
		}
		// A killed backup leaves a snapshot. A later backup removes it only if it finds the mark (see Superseded).
		tidied := slices.ContainsFunc(p.backups, func(b Entry) bool { return b.Date.Sub(e.Taken) > markEvery })
		return p.ignoreRuns || !p.isRun(e) && !w.left[e.ID] &&
			(tidied || p.leftovers || e.base == e.ID || has(p.notes, e.ID))
	})
	if err != nil {
		return err
	}
	var done []Entry
	for _, e := range p.notes {
		if !p.ended[e.ID] || w.used[e.ID] || w.left[e.ID] || w.runs[e.ID] {
			continue
		}
		last, err := p.isLastWord(ctx, e)
		if err != nil {
			return err
		}
		if !last {
			done = append(done, e)
		}
	}
	return p.deleteAll(ctx, done, func(Entry) bool { return true })
}

// isLastWord reports whether a note is about the volume's newest backup, which the cluster may still look for.
func (p *pruner) isLastWord(ctx context.Context, note Entry) (is bool, err error) {
	if p.at.Sub(note.Taken) > lastNoteFor ||
		slices.ContainsFunc(p.backups, func(e Entry) bool { return e.Date.Sub(note.Taken) > clockSlack }) {
		return false, nil
	}
	err = p.get(ctx, note.name, len(noteLast), func(data []byte) error {
		if is = string(data) == noteLast; !is && string(data) != noteRemoved {
			return block.Errorf(block.Corrupt, "this is another note")
		}
		return nil
	})
	if isBad(err) {
		err = nil
	}
	return is, err
}
