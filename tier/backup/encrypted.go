package backup

import (
	"context"
	"errors"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/tier"
)

// UseKeys makes s an encrypted store or, without keys, makes it refuse one. founded is as in tier.Encryption.
// Call it after AsOf, and before s is used.
func (s *Store) UseKeys(keys []seal.Key, founded func(seal.ID)) {
	if len(keys) > 0 {
		s.outside = New(s.bucket, s.now, s.pause)
	}
	s.bucket = tier.Keyed(s.bucket, tier.Encryption{Keys: keys, Founded: founded})
}

// Encrypted reports whether s was given keys.
func (s *Store) Encrypted() bool { return s.outside != nil }

// confirmKeys fails if an encrypted store has lost its wrapped keys since s has read them, or was exchanged.
func (s *Store) confirmKeys(ctx context.Context) (err error) {
	if b, keyed := s.bucket.(*tier.KeyedBucket); keyed && s.outside != nil {
		_, err = insist(ctx, s, func() (struct{}, error) { return struct{}{}, b.ConfirmKeys(ctx) })
	}
	return err
}

// A fence is a manifest of an unknown format, in the place where builds that cannot decrypt look for a volume's
// newest backup. They then refuse to make the next one, which would be plain. A fence is never deleted: no
// listing proves that the volume has no backups, or that none begins.
const fenceText = `{"format":2,"note":"The backups of this volume are encrypted."}`

func fenceName(v block.VolumeID) string {
	return dirOf(v) + manifests + "99991231T000000Z-" + ID{}.String()
}

// fence makes sure that a volume in an encrypted store has its fence.
func (s *Store) fence(ctx context.Context, v block.VolumeID) error {
	if s.outside == nil {
		return nil
	}
	there, err := insist(ctx, s, func() ([]Entry, error) { return s.outside.entries(ctx, v, manifests) })
	if err != nil || has(there, ID{}) {
		return err
	}
	err = s.outside.put(ctx, fenceName(v), []byte(fenceText+"\n"+sum([]byte(fenceText))+"\n"))
	if errors.Is(err, block.NotFound) { // in a folder, another backup has just renamed the same temporary file
		return nil
	}
	return err
}

// Exposed returns the folders beside an encrypted store into which plain backups were written.
func (s *Store) Exposed(ctx context.Context) (folders []string, err error) {
	if s.outside == nil {
		return nil, nil
	}
	volumes, err := insist(ctx, s, func() ([]block.VolumeID, error) { return s.outside.Volumes(ctx) })
	for _, v := range volumes {
		found, err := s.outside.listTwice(ctx, dirOf(v))
		if err != nil {
			return nil, err
		}
		for _, harmless := range []string{"", manifests, clockDir, removed} {
			delete(found, harmless)
		}
		if len(found) > 0 {
			folders = append(folders, dirOf(v))
		}
	}
	return folders, err
}
