package backup

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"firn.io/firn/internal/block"
)

// A backup may build on one of another volume, and then uses that one's objects where they are. Its volume is the
// borrower, and each volume in whose folder they lie is a lender. lend.go has the side of those who delete.

// borrow lets m, which is marked as running, build on base. It writes the loans and then looks for the base, for the
// reason given at Pin. It does nothing to the store if both are of one volume.
func (s *Store) borrow(ctx context.Context, m, base *Manifest) error {
	if m.Lenders = nil; base == nil {
		return nil
	}
	if base.Volume == m.Volume {
		m.Origin = cmp.Or(m.Origin, base.Origin)
		return nil
	}
	origin := base.Ref()
	m.Origin = cmp.Or(m.Origin, &origin)
	// m's own volume may be among them, if base has borrowed from it.
	for _, lender := range append(slices.Clone(base.Lenders), base.Volume) {
		if err := s.takeLoan(ctx, m, lender); err != nil {
			return err
		}
	}
	_, err := s.Manifest(ctx, base.entry())
	if errors.Is(err, block.NotFound) {
		return s.baseGone()
	}
	return err
}

// takeLoan writes m's debt, the lender's guard, and the loan.
func (s *Store) takeLoan(ctx context.Context, m *Manifest, lender block.VolumeID) error {
	debt := hold{kind: holdDebt, other: lender, backup: m.ID}
	there, err := s.exists(ctx, debt.name(m.Volume), 1) // a name is written once
	if err == nil && !there {
		err = s.putHold(ctx, m.Volume, debt, []byte("this volume uses objects of another one\n"))
	}
	if err == nil {
		err = s.guard(ctx, lender)
	}
	if err != nil {
		return err
	}
	return s.putHold(ctx, lender, debt.counterpart(m.Volume), []byte("another volume uses objects of this one\n"))
}

// renewLoans makes sure that each lender of m has its loan and guard. A prune ends the loan of a backup that it takes
// for dead, and all later backups would do without. Call it after the tables are stored, and before they are checked.
func (s *Store) renewLoans(ctx context.Context, m *Manifest) error {
	return each(ctx, len(m.Lenders), func(ctx context.Context, i int) error {
		l, err := s.listHolds(ctx, m.Lenders[i])
		if err != nil {
			return err
		}
		if slices.Contains(others(l.loans), m.Volume) {
			return s.guard(ctx, m.Lenders[i])
		}
		return s.takeLoan(ctx, m, m.Lenders[i])
	})
}

func (s *Store) baseGone() error {
	return block.Errorf(block.Unavailable,
		"%s: the backup that this one builds on was removed just now: repeat the command", s)
}

// inherited returns a table of the base as the new backup would store it.
func (w *backupWriter) inherited(ctx context.Context, part int) (Table, error) {
	t, err := w.table(ctx, w.base, part)
	for _, objects := range t {
		for i, o := range objects {
			if objects[i].Volume = o.home(w.base.Volume); objects[i].Volume == w.m.Volume {
				objects[i].Volume = block.VolumeID{}
			}
		}
	}
	return t, err
}

// lent notes in the manifest what one of its tables needs: its lenders, and its format.
func (w *backupWriter) lent(t Table) {
	w.m.Format = max(w.m.Format, t.format())
	for _, objects := range t {
		for _, o := range objects {
			if o.borrowed() && !slices.Contains(w.m.Lenders, o.Volume) {
				w.m.Lenders = append(w.m.Lenders, o.Volume)
			}
		}
	}
}

// listFor lists a part in each folder that has objects of these backups, of which some may be nil.
func (s *Store) listFor(ctx context.Context, part int, all ...*Manifest) (partListing, error) {
	found, listed := partListing{}, map[block.VolumeID]bool{}
	for _, m := range all {
		if m == nil {
			continue
		}
		for _, v := range append(slices.Clone(m.Lenders), m.Volume) {
			if listed[v] {
				continue
			}
			listed[v] = true
			_, err := insist(ctx, s,
				func() (struct{}, error) { return struct{}{}, s.listInto(ctx, partOf(v, part), found) })
			if err != nil {
				return nil, err
			}
		}
	}
	return found, nil
}
