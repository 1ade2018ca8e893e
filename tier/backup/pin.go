package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/tier"
)

// maxHolderBytes bounds Holder.What.
const maxHolderBytes = 256

// Holder is a volume that needs a backup.
type Holder struct {
	Volume block.VolumeID
	// What names it in messages, as in "the standby db".
	What string
}

// Pinned is a backup with a volume that needs it.
type Pinned struct {
	Backup ID
	Holder
}

// Pin keeps a backup from being deleted until Unpin. It may be repeated, and takes as long for any size: it does not
// look for objects that the store has lost. The error is of kind NotFound if the backup is gone.
//
// Pin writes and then looks for the manifest. Prune deletes the manifest and then looks for pins, before it deletes
// anything else. So one sees the other, and since a pin holds a copy of the manifest, nothing is lost.
func (s *Store) Pin(ctx context.Context, m *Manifest, by Holder) error {
	if err := s.guard(ctx, m.Volume); err != nil {
		return err
	}
	l, err := s.listHolds(ctx, m.Volume)
	if err != nil {
		return err
	}
	pin := hold{kind: holdPin, other: by.Volume, backup: m.ID, key: block.NewUUID()}
	fresh := !slices.ContainsFunc(l.pins, func(h hold) bool { return h.other == by.Volume && h.backup == m.ID })
	if fresh {
		p, err := m.encode()
		if err != nil {
			return err
		}
		what := strings.ReplaceAll(by.What[:min(len(by.What), maxHolderBytes)], "\n", " ")
		if err := s.putHold(ctx, m.Volume, pin, append([]byte(what+"\n"), p...)); err != nil {
			return err
		}
	}
	if _, err = s.Manifest(ctx, m.entry()); !errors.Is(err, block.NotFound) {
		return err
	}
	if fresh {
		_ = s.endPin(ctx, m.Volume, pin) // a pin that stays only costs room, and prune names it
	}
	return s.goneError(m.Ref())
}

func (s *Store) goneError(r Ref) error {
	return block.Errorf(block.NotFound, "%s no longer has backup %s: `firn backup ls` shows what it has",
		s, r.ID.Short())
}

// Unpin ends the pins that holder has on the backups of volume v, except on those in keep.
func (s *Store) Unpin(ctx context.Context, v, holder block.VolumeID, keep ...ID) error {
	l, err := s.provenHolds(ctx, v)
	for _, h := range l.pins {
		if err == nil && h.other == holder && !slices.Contains(keep, h.backup) {
			err = s.endPin(ctx, v, h)
		}
	}
	return err
}

// endPin deletes a pin or, if that is not allowed, leaves it to a prune.
func (s *Store) endPin(ctx context.Context, v block.VolumeID, pin hold) error {
	_, err := insist(ctx, s, func() (struct{}, error) { return struct{}{}, s.bucket.Delete(ctx, pin.name(v)) })
	if errors.Is(err, block.Denied) || errors.Is(err, tier.ErrLocked) {
		return s.put(ctx, pin.as(holdEnd).name(v), []byte("this pin has ended\n"))
	}
	return err
}

// Pins returns the pins on a volume's backups.
func (s *Store) Pins(ctx context.Context, v block.VolumeID) (out []Pinned, err error) {
	l, err := s.provenHolds(ctx, v)
	for _, h := range l.pins {
		out = append(out, Pinned{h.backup, s.holderOf(ctx, v, h)})
	}
	return out, err
}

// holderOf describes the holder of a pin, by its UUID if the pin says no more.
func (s *Store) holderOf(ctx context.Context, v block.VolumeID, pin hold) Holder {
	p, err := s.bucket.Get(ctx, pin.name(v), 0, maxHolderBytes)
	what, _, _ := strings.Cut(string(p), "\n")
	if err != nil || what == "" {
		what = "volume " + pin.other.String()
	}
	return Holder{pin.other, textfmt.Printable(what)}
}

// Lookup returns the manifest of a backup that is listed, removed or pinned. The error is of kind NotFound if there
// is none.
func (s *Store) Lookup(ctx context.Context, r Ref) (m *Manifest, err error) {
	all, err := s.entries(ctx, r.Volume, manifests)
	if err != nil {
		return nil, err
	}
	why := s.goneError(r)
	for _, e := range all {
		if e.ID == r.ID {
			if m, why = s.Manifest(ctx, e); !isDamage(why) {
				return m, why
			}
		}
	}
	l, err := s.listHolds(ctx, r.Volume)
	if err != nil {
		return nil, err
	}
	for _, h := range l.pinsOn(r.ID) {
		err := s.get(ctx, h.name(r.Volume), maxHolderBytes+1+maxManifestBytes, func(p []byte) (err error) {
			_, p, _ = bytes.Cut(p, []byte("\n"))
			if m, err = parseManifest(p); err == nil && m.Ref() != r {
				err = damaged("it is that of the backup %s", m.ID)
			}
			return err
		})
		if !isDamage(err) {
			return m, err
		}
	}
	return nil, why
}

func (l holdList) pinsOn(id ID) []hold {
	return slices.DeleteFunc(slices.Clone(l.pins), func(h hold) bool { return h.backup != id })
}

// whyPinned says who needs a backup, and what to do about it. It returns "" if the backup has no pin.
func (p *pruner) whyPinned(ctx context.Context, e Entry) string {
	var holders []string
	for _, h := range p.holds.pinsOn(e.ID) {
		holders = append(holders, p.holderOf(ctx, p.volume, h).What)
	}
	if len(holders) == 0 {
		return ""
	}
	return fmt.Sprintf("%s stays for %s; only if that is gone for good, delete the backup with `firn backup rm URL %s --unpin`",
		e, strings.Join(slices.Compact(holders), " and "), e.ID.Short())
}

// checkUnpinned fails if one of the backups was pinned while they were checked, which may have taken long. Its data
// would stay anyway, but it would no longer be listed.
func (p *pruner) checkUnpinned(ctx context.Context, going []Entry) error {
	if len(going) == 0 || p.dryRun {
		return nil
	}
	l, err := p.listHolds(ctx, p.volume)
	for _, e := range going {
		if len(l.pinsOn(e.ID)) > 0 {
			return block.Errorf(block.Unavailable, "%s was pinned just now, and stays: repeat the command", e)
		}
	}
	return err
}

// overrulePins fails if a backup that is to go has a pin, unless the removal overrules pins. It then ends them,
// with those whose backups have no manifest if all of the volume is to go.
func (p *pruner) overrulePins(ctx context.Context, what Removal) error {
	var left []hold
	for _, h := range p.holds.pins {
		i := slices.IndexFunc(p.backups, func(e Entry) bool { return e.ID == h.backup })
		named := slices.Contains(what.Backups, h.backup)
		switch {
		case named && i >= 0 && !what.Unpin:
			return block.Errorf(block.Busy, "nothing is removed: %s", p.whyPinned(ctx, p.backups[i]))
		case !what.Unpin || !named && (i >= 0 || !what.Leftovers):
			left = append(left, h)
		case !p.dryRun:
			if err := p.endPin(ctx, p.volume, h); err != nil {
				return err
			}
		}
	}
	p.holds.pins = left
	return nil
}
