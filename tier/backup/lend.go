package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// lending is what a sweep knows about the volumes that use objects of its own.
type lending struct {
	// borrowers holds those that have been read.
	borrowers map[block.VolumeID]*borrower
	// doubt, once it is set, says why nobody can tell which objects they need. The sweep then deletes no more.
	doubt error
	// spared counts the objects that stay only for them.
	spared int
}

// borrower is the history of a volume with a loan.
type borrower struct {
	*backupHistory
	// doubt says why its tables may not tell all that it needs.
	doubt error
}

// errUnsettled is wrapped by the reasons for doubt that are no fault of an object.
var errUnsettled = errors.New("a later prune looks again")

func isDoubt(err error) bool { return isBad(err) || errors.Is(err, errUnsettled) }

// isBorrowing reports whether the backup that took a loan may still run. It has no tables yet that say what it needs.
func (p *pruner) isBorrowing(h *backupHistory, id ID) bool {
	return !has(h.backups, id) && !has(h.notes, id) &&
		slices.ContainsFunc(h.marks, func(e Entry) bool { return e.ID == id && !p.isOld(e) })
}

// borrower reads the history of a volume with a loan, once.
func (p *pruner) borrower(ctx context.Context, v block.VolumeID) (b *borrower, err error) {
	if b = p.lending.borrowers[v]; b != nil {
		return b, nil
	}
	b = &borrower{backupHistory: p.backupHistory}
	if v != p.volume {
		if b.backupHistory, err = p.survey(ctx, v); err != nil {
			return nil, err
		}
	}
	if _, bad := Manifests(b.backups); len(bad) > 0 {
		b.doubt = bad[0]
	}
	for _, loan := range p.holds.loans {
		// The volume's own history is older than the list of loans, and may lack even the mark.
		unseen := v == p.volume && !slices.Contains(p.earlier.loans, loan)
		if loan.other == v && (unseen || p.isBorrowing(b.backupHistory, loan.backup)) {
			b.doubt = fmt.Errorf("a backup of volume %s that builds on them runs, or was killed within the last day; %w",
				v, errUnsettled)
		}
	}
	p.lending.borrowers[v] = b
	return b, nil
}

// eachLent calls do with the name of each object of a part that a table of volume v names. Tables without a manifest
// count, too: they are those of running backups, of their bases, and of manifests that a listing has left out.
// isDoubt holds for the error if there may be more.
func (p *pruner) eachLent(ctx context.Context, v block.VolumeID, part int, do func(name string)) error {
	b, err := p.borrower(ctx, v)
	if err != nil {
		return err
	}
	if b.doubt != nil || v == p.volume {
		return b.doubt
	}
	found, err := p.listTwice(ctx, partOf(v, part))
	if err != nil {
		return err
	}
	var tables []func(context.Context) (Table, error)
	seen := map[TableRef]bool{}
	for _, e := range b.backups {
		delete(found, tablePrefix+e.ID.String())
		if ref, ok := e.Manifest.table(part); ok && !seen[ref] && slices.Contains(e.Manifest.Lenders, p.volume) {
			seen[ref] = true
			tables = append(tables, func(ctx context.Context) (Table, error) { return p.table(ctx, e.Manifest, part) })
		}
	}
	for name := range found {
		var id ID
		if of, ok := strings.CutPrefix(name, tablePrefix); ok && id.UnmarshalText([]byte(of)) == nil {
			// One that is gone by now may have a successor that was not listed yet, so that is a doubt.
			tables = append(tables,
				func(ctx context.Context) (Table, error) { return p.looseTable(ctx, tableName(v, id, part)) })
		}
	}
	err = each(ctx, len(tables), func(ctx context.Context, i int) error {
		t, err := tables[i](ctx)
		p.mu.Lock()
		defer p.mu.Unlock()
		for _, o := range t.chunkObjects(part) {
			if o.Volume == p.volume {
				do(o.name(v, o.chunk))
			}
		}
		return err
	})
	if err != nil || len(b.backups) > 0 {
		return err
	}
	return p.confirmEmpty(ctx, v)
}

// confirmEmpty returns nil if a borrower that shows no backup does show its debt, so that its folder is there (O1).
func (p *pruner) confirmEmpty(ctx context.Context, v block.VolumeID) error {
	l, err := p.listHolds(ctx, v)
	for _, loan := range p.holds.loans {
		if err == nil && loan.other == v && !slices.Contains(l.debts, loan.counterpart(p.volume)) {
			err = fmt.Errorf("volume %s uses them, and the store does not show its folder: bring that back or, if it is gone for good, delete %s; %w",
				v, loan.name(p.volume), errUnsettled)
		}
	}
	return err
}

// others returns the volumes that holds name, each once. Lists of holds are sorted by them.
func others(holds []hold) (out []block.VolumeID) {
	for _, h := range holds {
		out = append(out, h.other)
	}
	return slices.Compact(out)
}

// unlent returns those of the names in a part that no other volume needs. It notes the owners of the rest in w.
func (p *pruner) unlent(ctx context.Context, part int, names []string, owners map[string]ID,
	w sweepResult) ([]string, error) {
	if len(names) == 0 || !p.holds.guarded && len(p.holds.loans) == 0 {
		return names, nil
	}
	free := map[string]bool{}
	for _, name := range names {
		free[name] = true
	}
	err := p.lending.doubt
	for _, v := range others(p.holds.loans) {
		if err == nil && len(free) > 0 {
			err = p.eachLent(ctx, v, part, func(name string) { delete(free, name) })
		}
	}
	if err == nil && len(free) > 0 {
		err = p.confirmLoans(ctx)
	}
	stay := w.used
	switch {
	case isDoubt(err):
		p.lending.doubt, stay = err, w.left
		clear(free)
	case err != nil:
		return nil, err
	default:
		p.lending.spared += len(names) - len(free)
	}
	for _, name := range names {
		if !free[name] {
			stay[owners[name]] = true
		}
	}
	return slices.Sorted(maps.Keys(free)), nil
}

// confirmLoans returns nil if there is no new loan. A new borrower may build on the backup of an older one, which
// may have been deleted before its tables were read.
func (p *pruner) confirmLoans(ctx context.Context) error {
	l, err := p.provenHolds(ctx, p.volume)
	for _, loan := range l.loans {
		if err == nil && !slices.Contains(p.holds.loans, loan) {
			err = fmt.Errorf("a backup of volume %s has just begun to build on them; %w", loan.other, errUnsettled)
		}
	}
	return err
}

// isRepaid reports whether it is proven that volume v uses no object in these parts.
func (p *pruner) isRepaid(ctx context.Context, v block.VolumeID, parts []int) (bool, error) {
	b, err := p.borrower(ctx, v)
	if err != nil || b.doubt != nil {
		return false, err
	}
	uses := slices.ContainsFunc(b.backups, func(e Entry) bool { return slices.Contains(e.Manifest.Lenders, p.volume) })
	for _, part := range parts {
		if err == nil && !uses {
			err = p.eachLent(ctx, v, part, func(string) { uses = true })
		}
	}
	if err == nil && len(b.backups) == 0 {
		err = p.confirmEmpty(ctx, v)
	}
	if isDoubt(err) {
		return false, nil
	}
	return !uses && err == nil, err
}

// tidyHolds says what has stayed for other volumes, and deletes the holds that have done their work. empty says
// that the volume has no objects left in its parts.
func (p *pruner) tidyHolds(ctx context.Context, parts []int, empty bool) error {
	if n := p.lending.spared; n > 0 && len(p.out.Erased) > 0 {
		p.warnf("the backups of clones or restored volumes still use %d %s of volume %s, which will go with the last of them",
			n, textfmt.Plural(n, "object"), p.volume)
	}
	if p.lending.doubt != nil {
		p.warnf("objects of volume %s stay, because other volumes may need them: %v", p.volume, p.lending.doubt)
	}
	err := each(ctx, len(p.holds.ends), func(ctx context.Context, i int) error {
		return p.deleteInOrder(ctx, p.holds.ends[i].as(holdPin).name(p.volume), p.holds.ends[i].name(p.volume))
	})
	if err != nil {
		return err
	}
	for _, v := range others(p.holds.loans) {
		repaid := false
		if p.only == nil || v == *p.only {
			repaid, err = p.isRepaid(ctx, v, parts)
		}
		for _, loan := range p.holds.loans {
			if err == nil && repaid && loan.other == v {
				err = p.deleteInOrder(ctx, loan.name(p.volume), loan.counterpart(p.volume).name(v))
			}
		}
		if empty = empty && repaid; err != nil {
			return err
		}
	}
	// Without a backup, nothing can be pinned or lent, so no new hold can count on the guard.
	if p.holds.guarded && empty && len(p.backups)+len(p.holds.pins)+p.out.Running == 0 {
		return p.deleteInOrder(ctx, guardNames(p.volume)...)
	}
	return nil
}

// deleteInOrder deletes each object only if those before it are gone.
func (p *pruner) deleteInOrder(ctx context.Context, names ...string) error {
	for _, name := range names {
		if done, err := p.delete(ctx, name); !done {
			return err
		}
	}
	return nil
}

func (p *pruner) warnf(format string, args ...any) {
	p.out.Warnings = append(p.out.Warnings, fmt.Sprintf(format, args...))
}

// repay sweeps the volume's lenders after some of its tables have gone. Nobody else may prune a lender whose volume
// no longer exists. It removes none of their backups.
func (p *pruner) repay(ctx context.Context) error {
	if p.dryRun || p.out.Deleted == 0 && len(p.backups) > 0 {
		return nil
	}
	for _, v := range others(p.holds.debts) {
		lender, err := p.newPruner(ctx, v, false)
		if err == nil && slices.Contains(others(lender.holds.loans), v) { // see borrower
			err = lender.resurvey(ctx)
		}
		if err == nil {
			lender.only = &p.volume
			err = errors.Join(lender.sweep(ctx), lender.lockError())
			p.out.Deleted += lender.out.Deleted
		}
		if isBad(err) {
			p.warnf("%v", err)
		} else if err != nil {
			return err
		}
	}
	for _, debt := range p.earlier.debts { // a kill may have left one without its loan
		if p.isBorrowing(p.backupHistory, debt.backup) && !p.ignoreRuns {
			continue
		}
		there, err := p.exists(ctx, debt.counterpart(p.volume).name(debt.other), reads)
		if err == nil && !there {
			_, err = p.delete(ctx, debt.name(p.volume))
		}
		if err != nil {
			return err
		}
	}
	return nil
}
