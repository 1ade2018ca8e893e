package backup

import (
	"context"
	"errors"
	"slices"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/tier"
)

// Pruning says how to prune.
type Pruning struct {
	Keep Keep
	// Now deletes at once what would be deleted a day later. It needs no room in the store.
	Now bool
	// DryRun changes nothing, and reports what would be done.
	DryRun bool
	// Agreed, unless it is nil, holds the only backups that may be removed or deleted.
	Agreed map[ID]bool
	// Damaged holds what a verify has found, with Err set. Prune itself does not read all data.
	Damaged []Entry
}

// Pruned is the result of Prune or Remove. It is valid also after an error.
type Pruned struct {
	// Removed lists the backups that are no longer listed. Erased lists those that are deleted for good.
	Removed, Erased []Entry
	// Relisted lists the removed backups that are listed again, because the policy keeps them.
	Relisted []Entry
	// Deleted counts the objects that were deleted.
	Deleted int
	// Running counts the backups that run, or died lately. What they need is not deleted.
	Running int
	// Warnings names the suspicious dates, and what stays for other volumes.
	Warnings []string
}

// pruner holds the state of one Prune or Remove.
type pruner struct {
	*Store
	*backupHistory
	*damageFindings
	dryRun bool
	// hurry is set if no removal waits for its day. ignoreRuns is set if marks protect nothing.
	hurry, ignoreRuns bool
	// leftovers is set if all of the volume is to go, so that a table without a manifest protects nothing.
	leftovers bool
	// at is the time by which notes and marks are old: the earlier of this machine's and the store's.
	at time.Time
	// storeTime is the store's time, or zero if nobody has asked.
	storeTime time.Time
	// ended holds the backups whose manifests are gone on purpose, so that their tables protect nothing.
	ended map[ID]bool
	out   Pruned
	// holds was listed after the history was read, and earlier before that, if at all.
	holds, earlier holdList
	lending        lending
	// only, if set, is the one borrower whose loans may have ended.
	only *block.VolumeID
	// locked counts the objects that the store refused to delete, and lock is its reason.
	// damageFindings.mu guards both, and out.Deleted.
	locked int
	lock   error
}

func (s *Store) newPruner(ctx context.Context, v block.VolumeID, dryRun bool) (p *pruner, err error) {
	p = &pruner{Store: s, dryRun: dryRun, at: s.now(), ended: map[ID]bool{}}
	if p.backupHistory, err = s.survey(ctx, v); err != nil {
		return nil, err
	}
	if p.holds, err = s.provenHolds(ctx, v); err != nil {
		return nil, err
	}
	if p.damageFindings, err = s.inspect(ctx, p.backupHistory); err != nil {
		return nil, err
	}
	return p, p.readClock(ctx)
}

// Prune removes the backups of a volume that the retention policy does not keep. It deletes objects that no
// backup has needed for a day, and the leftovers of backups that died. Backups may run at the same time.
func (s *Store) Prune(ctx context.Context, v block.VolumeID, keep Keep) (Pruned, error) {
	return s.PruneAs(ctx, v, Pruning{Keep: keep})
}

// PruneAs is Prune with options. It first checks what stays, then unlists, then deletes (O1). If a backup that stays is
// damaged, it does what is safe, and returns an error of kind Corrupt.
func (s *Store) PruneAs(ctx context.Context, v block.VolumeID, how Pruning) (Pruned, error) {
	p, err := s.newPruner(ctx, v, how.DryRun)
	if err != nil {
		return Pruned{}, err
	}
	p.hurry = how.Now
	for _, e := range how.Damaged {
		if p.damage[e.ID] == nil && has(p.backups, e.ID) {
			p.damage[e.ID] = e.Err
		}
	}
	err = p.prune(ctx, how)
	return p.out, errors.Join(err, p.lockError())
}

func (p *pruner) prune(ctx context.Context, how Pruning) error {
	// Only the policy decides which backups go. A note just says since when: anybody who may add objects can write one.
	var spare map[ID]bool
	stays := func(e Entry) bool { return !spare[e.ID] || len(p.holds.pinsOn(e.ID)) > 0 }
	goes := func(e Entry) bool { return !stays(e) && (!e.Removed || p.isDue(e)) }
	for known := -1; known < len(p.damage); {
		known, spare = len(p.damage), how.Keep.spare(p.backupHistory, p.damage, p.at)
		if err := p.readSuccessors(ctx, p.backupHistory, goes, stays, p.damageFindings); err != nil {
			return err
		}
	}
	var unlist, erase []Entry
	var damaged []error
	for _, e := range p.backups {
		if e.Doubt != "" && (!e.Removed || stays(e)) {
			p.out.Warnings = append(p.out.Warnings, e.Warning())
		}
		switch {
		case stays(e):
			if spare[e.ID] {
				p.warnf("%s", p.whyPinned(ctx, e))
			}
			if err := p.relist(ctx, e); err != nil {
				return err
			}
			if err := p.damage[e.ID]; err != nil {
				damaged = append(damaged, p.damageError(e, err))
			}
		case how.Agreed != nil && !how.Agreed[e.ID]:
		case p.isDue(e):
			erase = append(erase, e)
		case !e.Removed:
			unlist = append(unlist, e)
		}
	}
	if len(p.backups) > 0 && len(p.damage) == len(p.backups) {
		return errors.Join(append(damaged, block.Errorf(block.Corrupt,
			"nothing of volume %s is removed or deleted, because none of its backups is whole: make a new one",
			p.volume))...)
	}
	blind := slices.ContainsFunc(p.backups, func(e Entry) bool { return p.opaque[e.ID] && !has(erase, e.ID) })
	if blind { // nothing can be deleted, so the backups that are due can at most be unlisted
		unlist, erase = append(unlist, Listed(erase)...), nil
	}
	unlist, err := p.unlist(ctx, unlist)
	if err == nil && !blind {
		err = p.erase(ctx, erase)
	}
	if err == nil && len(unlist) > 0 { // the store was full, and may have room now
		if unlist, err = p.unlist(ctx, unlist); err == nil && len(unlist) > 0 {
			err = block.Errorf(block.NoSpace,
				"%s is full, and takes no note that %s is removed: raise its quota, or add --now, which needs no room and deletes old backups for good at once instead of a day later",
				p.Store, unlist[0])
		}
	}
	return errors.Join(append(damaged, err)...)
}

// damageError describes a damaged backup that stays.
func (p *pruner) damageError(e Entry, why error) error {
	effect, kind := "counts for no rule", block.KindOf(why)
	if p.opaque[e.ID] {
		effect += "; nothing of its volume is deleted, because nobody knows what it needs"
	}
	if !isDamage(why) {
		return block.Errorf(kind, "%s cannot be read, and %s: %v", e, effect, why)
	}
	return block.Errorf(block.Corrupt,
		"%s is damaged, and %s. If `firn backup verify` says the same and no copy of the store has it, `firn backup rm URL %s` deletes it for good: %v",
		e, effect, e.ID.Short(), why)
}

// isDue reports whether the day of grace of a backup that the policy does not keep is over.
func (p *pruner) isDue(e Entry) bool {
	if p.hurry {
		return true
	}
	note, _ := p.note(e.ID)
	if !e.Removed || p.isBase(e.ID) {
		return false
	}
	// In a store that was just copied, all objects are new, and only the note's name has the date. The name counts
	// if the backup's marks are gone: those of so new a manifest were deleted by the prune that removed it.
	copied := !e.Stored.IsZero() && p.at.Sub(e.Stored).Abs() < resumeFor && !has(p.marks, e.ID)
	return p.isOld(note) || copied && p.at.Sub(note.Taken) > aliveFor
}

// isOld reports whether a note or mark is more than aliveFor old, both by its name and by the store's own time.
func (p *pruner) isOld(e Entry) bool {
	age := p.at.Sub(e.Taken)
	if e.Stored.IsZero() {
		return age > aliveFor
	}
	return p.at.Sub(e.Stored) > aliveFor && (age > aliveFor || age < -clockSlack)
}

// isRun reports whether a mark is that of a backup that runs, for all that is known.
func (p *pruner) isRun(mark Entry) bool {
	return !p.ignoreRuns && !p.isOld(mark) && !p.ended[mark.ID] && !has(p.backups, mark.ID)
}

// isBase reports whether a running backup builds on the backup id.
func (p *pruner) isBase(id ID) bool {
	return slices.ContainsFunc(p.marks, func(e Entry) bool { return e.base == id && p.isRun(e) })
}

// clockDir holds the objects with which prune asks the store for its time.
const clockDir = "clock/"

// readClock sets p.at back to the store's time, so that a clock that is ahead ends no day of grace.
func (p *pruner) readClock(ctx context.Context) error {
	all := slices.Concat(p.backups, p.marks, p.notes)
	if p.dryRun || !slices.ContainsFunc(all, func(e Entry) bool {
		return !e.Stored.IsZero() && p.at.Sub(e.Stored) > clockSlack
	}) {
		return nil
	}
	probe := Entry{ID: block.NewUUID(), Taken: p.at}
	err := p.put(ctx, dirOf(p.volume)+clockDir+probe.stamped(), []byte("what time is it?\n"))
	if errors.Is(err, tier.ErrFull) {
		return nil
	}
	if err != nil {
		return err
	}
	found, err := p.entries(ctx, p.volume, clockDir)
	if err != nil {
		return err
	}
	if i := slices.IndexFunc(found, func(e Entry) bool { return e.ID == probe.ID }); i >= 0 {
		probe, p.storeTime = found[i], found[i].Stored
	}
	// Some stores give all objects one time, which is before they were written.
	stopped := !slices.ContainsFunc(all, func(e Entry) bool { return !e.Stored.Equal(probe.Stored) }) &&
		slices.ContainsFunc(all, func(e Entry) bool { return e.Taken.Sub(probe.Stored) > clockSlack })
	if !probe.Stored.IsZero() && !stopped && p.at.Sub(probe.Stored) > clockSlack {
		p.out.Warnings = append(p.out.Warnings, "this machine's clock is ahead of the store's, which counts instead: set it right")
		p.at = probe.Stored.In(p.at.Location())
	}
	err = p.deleteAll(ctx, found, func(e Entry) bool { return e.ID == probe.ID || p.isOld(e) })
	p.locked, p.lock = 0, nil // a later prune deletes the probe
	return err
}

// relist deletes the notes about a backup that stays.
func (p *pruner) relist(ctx context.Context, e Entry) error {
	err := p.deleteAll(ctx, p.notes, func(note Entry) bool { return note.ID == e.ID })
	if err == nil && e.Removed {
		p.out.Relisted = append(p.out.Relisted, e)
	}
	return err
}

// unlist removes backups from the list. It returns those for whose notes the store has no room.
func (p *pruner) unlist(ctx context.Context, all []Entry) (left []Entry, err error) {
	for i, e := range all {
		err := p.noteRemoval(ctx, e.ID, noteRemoved)
		if errors.Is(err, tier.ErrFull) {
			return all[i:], nil
		}
		locked := p.locked
		if err == nil && !p.isEvidence(e) {
			err = p.deleteAll(ctx, p.marks, func(mark Entry) bool { return mark.ID == e.ID })
		}
		if err != nil {
			return nil, err
		}
		if p.locked == locked || e.sequence() == 0 {
			p.out.Removed = append(p.out.Removed, e)
		}
	}
	return nil, nil
}

// isEvidence reports whether the marks of a backup may be needed to put the backups in order.
func (p *pruner) isEvidence(e Entry) bool {
	return e.sequence() == 0 && slices.ContainsFunc(p.backups, func(e Entry) bool { return e.Doubt != "" })
}

// The contents of notes in removed/.
const (
	noteRemoved = "this backup is removed\n"
	// noteLast tells the cluster, which knows a volume's last backup, that the store has not lost it.
	noteLast = "this backup was the newest, and is removed\n"
)

// noteRemoval writes a note. Its date is no earlier than any time seen of the store, in case the clock is behind.
func (p *pruner) noteRemoval(ctx context.Context, id ID, text string) error {
	if p.dryRun {
		return nil
	}
	note := Entry{ID: id, Taken: later(p.at, p.storeTime)}
	for _, e := range p.backups {
		note.Taken = later(note.Taken, e.Stored)
	}
	for slices.ContainsFunc(p.notes, func(e Entry) bool { return e.stamped() == note.stamped() }) {
		note.Taken = note.Taken.Add(time.Second) // a name is written once
	}
	return p.put(ctx, dirOf(p.volume)+removed+note.stamped(), []byte(text))
}

func has(all []Entry, id ID) bool {
	return slices.ContainsFunc(all, func(e Entry) bool { return e.ID == id })
}

// delete deletes an object. If the store has locked it, delete counts it for lockError, and returns false.
func (p *pruner) delete(ctx context.Context, name string) (done bool, err error) {
	if p.dryRun {
		return true, nil
	}
	_, err = insist(ctx, p.Store, func() (struct{}, error) { return struct{}{}, p.bucket.Delete(ctx, name) })
	if !errors.Is(err, tier.ErrLocked) {
		return err == nil, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.locked, p.lock = p.locked+1, err
	return false, nil
}

// deleteAll deletes the entries for which is returns true.
func (p *pruner) deleteAll(ctx context.Context, all []Entry, is func(Entry) bool) error {
	all = slices.DeleteFunc(slices.Clone(all), func(e Entry) bool { return !is(e) })
	return each(ctx, len(all), func(ctx context.Context, i int) error {
		_, err := p.delete(ctx, all[i].name)
		return err
	})
}

func (p *pruner) lockError() error {
	if p.lock == nil {
		return nil
	}
	return block.Wrap(block.KindOf(p.lock), p.lock,
		"locked objects of volume %s stay until you repeat the command after their locks have ended", p.volume)
}
