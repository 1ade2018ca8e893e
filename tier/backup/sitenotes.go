package backup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

const (
	// siteNotes is the folder in which a volume and its standbys tell each other of their state.
	siteNotes = "standby/"
	// maxSiteNoteBytes bounds a note.
	maxSiteNoteBytes = 4096
)

func familyDir(family block.VolumeID) string { return siteNotes + family.String() + "/" }

// Families returns the volumes about which standbys have left notes.
func (s *Store) Families(ctx context.Context) (out []block.VolumeID, err error) {
	found, err := s.listTwice(ctx, siteNotes)
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if id, err := block.ParseUUID(strings.TrimSuffix(name, "/")); err == nil {
			out = append(out, id)
		}
	}
	return out, err
}

// SiteNotes returns the notes of a family by their names. A name is the hash of the content, so those in known are
// not read again.
func (s *Store) SiteNotes(ctx context.Context, family block.VolumeID,
	known map[string][]byte) (map[string][]byte, error) {
	dir, out := familyDir(family), map[string][]byte{}
	found, err := s.listTwice(ctx, dir)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if p, ok := known[name]; ok {
			out[name] = p
			continue
		}
		if len(name) != len(sum(nil)) {
			continue
		}
		err := s.get(ctx, dir+name, maxSiteNoteBytes, func(p []byte) error {
			if out[name] = p; sum(p) != name {
				return block.Errorf(block.Corrupt, "this note is damaged: delete it, and its site writes it again")
			}
			return nil
		})
		if errors.Is(err, block.NotFound) { // its writer may just have replaced it
			again, unknown := s.listTwice(ctx, dir)
			if _, listed := again[name]; unknown == nil && !listed {
				delete(out, name)
				continue
			}
		}
		if err != nil {
			return nil, err
		}
	}
	return out, nil
}

// PutSiteNote adds a note to those of a family, and returns its name.
func (s *Store) PutSiteNote(ctx context.Context, family block.VolumeID, note []byte) (string, error) {
	return sum(note), s.put(ctx, familyDir(family)+sum(note), note)
}

// DeleteSiteNote deletes a note by the name that SiteNotes gives it.
func (s *Store) DeleteSiteNote(ctx context.Context, family block.VolumeID, name string) error {
	return s.bucket.Delete(ctx, familyDir(family)+name)
}
