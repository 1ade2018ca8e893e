package backup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// holdsDir has the notes that tie a volume's backups to other volumes.
const holdsDir = "holds/"

// The kinds of holds.
const (
	// holdPin says that the other volume needs the backup. holdEnd, with the same key, takes that back.
	holdPin = "pin"
	holdEnd = "unpin"
	// holdLoan says that the other volume's backups may use objects of this one, from the named backup on.
	// holdDebt is its counterpart in that volume's folder.
	holdLoan = "loan"
	holdDebt = "debt"
)

// hold is an object in holdsDir.
type hold struct {
	kind   string
	other  block.VolumeID
	backup ID
	// key tells the pins of one holder on one backup apart. It is zero in loans and debts.
	key ID
}

func (h hold) name(v block.VolumeID) string {
	return dirOf(v) + holdsDir + strings.Join([]string{h.kind, h.other.String(), h.backup.String(), h.key.String()}, "_")
}

func parseHold(name string) (h hold, ok bool) {
	words := strings.Split(name, "_")
	if len(words) != 4 {
		return h, false
	}
	h.kind = words[0]
	return h, errors.Join(h.other.UnmarshalText([]byte(words[1])), h.backup.UnmarshalText([]byte(words[2])),
		h.key.UnmarshalText([]byte(words[3]))) == nil
}

func (h hold) as(kind string) hold {
	h.kind = kind
	return h
}

// counterpart returns the debt for a loan in the folder of v, or the loan for a debt. It is in the folder of h.other.
func (h hold) counterpart(v block.VolumeID) hold {
	return hold{kind: map[string]string{holdLoan: holdDebt, holdDebt: holdLoan}[h.kind], other: v, backup: h.backup}
}

// holdList is the content of holdsDir.
type holdList struct {
	// pins leaves out those that are taken back.
	pins, ends, loans, debts []hold
	// guarded is set if the volume has its guard.
	guarded bool
}

func (s *Store) listHolds(ctx context.Context, v block.VolumeID) (l holdList, err error) {
	found, err := s.listTwice(ctx, dirOf(v)+holdsDir)
	_, l.guarded = found[witness]
	kinds := map[string]*[]hold{holdPin: &l.pins, holdEnd: &l.ends, holdLoan: &l.loans, holdDebt: &l.debts}
	all := map[hold]bool{}
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if h, ok := parseHold(name); ok && kinds[h.kind] != nil {
			*kinds[h.kind], all[h] = append(*kinds[h.kind], h), true
		}
	}
	l.pins = slices.DeleteFunc(l.pins, func(h hold) bool { return all[h.as(holdEnd)] })
	return l, err
}

// provenHolds is listHolds for those who delete. It fails if the listing is seen to be incomplete (O1).
func (s *Store) provenHolds(ctx context.Context, v block.VolumeID) (holdList, error) {
	name := dirOf(v) + holdsDir + witness
	for range 2 { // the guard may be written between a listing and the look
		l, err := s.listHolds(ctx, v)
		if err != nil || l.guarded {
			return l, err
		}
		if there, err := s.exists(ctx, name, reads); err != nil || !there {
			return l, err
		}
	}
	return holdList{}, block.Errorf(block.Unavailable,
		"%s has %s and does not list it, so nobody knows what other volumes need there: repeat the command", s, name)
}

// exists reports whether one of so many looks finds an object.
func (s *Store) exists(ctx context.Context, name string, looks int) (bool, error) {
	for range looks {
		_, err := insist(ctx, s, func() ([]byte, error) { return s.bucket.Get(ctx, name, 0, 1) })
		if errors.Is(err, block.NotFound) {
			continue
		}
		if isBad(err) {
			err = nil
		}
		return err == nil, err
	}
	return false, nil
}

// putHold writes a hold, and makes sure that a prune would see it (O3).
func (s *Store) putHold(ctx context.Context, v block.VolumeID, h hold, content []byte) error {
	if err := s.put(ctx, h.name(v), content); err != nil {
		return err
	}
	l, err := s.listHolds(ctx, v)
	if err == nil && !slices.Contains(slices.Concat(l.pins, l.loans, l.debts), h) {
		err = block.Errorf(block.Unavailable, "%s has accepted %s, but does not list it: try again, and check the store",
			s, h.name(v))
	}
	return err
}

// A volume with pins or loans has a guard, which is three objects. The first is a manifest that builds without holds
// take for the newest and cannot read, so that their prune deletes nothing. The second hides that manifest from their
// other commands; its suffix keeps their prune from deleting it. The third is the last name in holdsDir, so that a
// listing without it is known to be incomplete.
const (
	guardEntry = "99991231T000000Z-ffffffff-ffff-ffff-ffff-ffffffffffff"
	guardText  = `{"format":3,"note":"Other volumes need objects of this one. Do not remove this file: use a newer Firn."}`
	witness    = "witness"
)

func guardNames(v block.VolumeID) []string {
	return []string{dirOf(v) + manifests + guardEntry, dirOf(v) + removed + guardEntry + "-" + ID{}.String(),
		dirOf(v) + holdsDir + witness}
}

// guard makes sure that a volume has its guard.
func (s *Store) guard(ctx context.Context, v block.VolumeID) error {
	names := guardNames(v)
	ensure := func(ctx context.Context, i int) error {
		if there, err := s.exists(ctx, names[i], 1); there || err != nil {
			return err
		}
		err := s.put(ctx, names[i], []byte(guardText+"\n"+sum([]byte(guardText))+"\n"))
		if err != nil && !errors.Is(err, block.Unavailable) { // another process may have written it at the same time
			if there, _ := s.exists(ctx, names[i], 1); there {
				return nil
			}
		}
		return err
	}
	// The witness comes first and goes last, so that a prune finds what a kill has left.
	if err := ensure(ctx, len(names)-1); err != nil {
		return err
	}
	return each(ctx, len(names)-1, ensure)
}
