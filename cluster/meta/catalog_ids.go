package meta

import (
	"context"
	"strings"

	"firn.io/firn/internal/block"
)

// shortID is the number of leading digits of a UUID that names in the trash show.
const shortID = 8

// Identifies reports whether text is the UUID id, or a beginning of it that is at least as long as the
// short form in the names of the trash.
func Identifies(text, id string) bool {
	return len(text) >= shortID && strings.HasPrefix(id, strings.ToLower(text))
}

// volumeByID reads the volume whose UUID is text, also if it is in the trash. It returns none if there is no
// such volume.
func volumeByID(ctx context.Context, s Store, text string, none error) (VolumeMeta, KV, error) {
	id, err := block.ParseUUID(text)
	if err != nil {
		return VolumeMeta{}, KV{}, none
	}
	v, kv, err := readVolume(ctx, s, id)
	if err == nil && (v.State == Deleting || !inScope(ctx, &v)) || err != nil && block.KindOf(err) == block.NotFound {
		return VolumeMeta{}, KV{}, none
	}
	return v, kv, err
}

// Address returns a text by which FindVolume finds the volume with that id. It is the UUID, which a rename does
// not change (O4), unless another volume has that UUID as its name.
func Address(ctx context.Context, s Store, id block.VolumeID) (string, error) {
	kv, err := s.Get(ctx, NameKey(id.String()))
	if err != nil || !kv.Exists() {
		return id.String(), err
	}
	v, _, err := volumeByID(ctx, s, id.String(), block.Errorf(block.NotFound, "volume %s was deleted", id))
	return v.Name, err
}

// IsSnapshot reports whether text has the form of a snapshot's full name, or of a UUID.
func IsSnapshot(text string) bool {
	_, _, named := CutSnapshotName(text)
	_, err := block.ParseUUID(text)
	return named || err == nil
}

// SnapshotByID finds the snapshot whose UUID is text, unless it is removed or its volume is in the trash. It
// fails with NotFound if there is none.
func SnapshotByID(ctx context.Context, s Store, text string) (VolumeMeta, Snapshot, error) {
	all, err := ListSnapshots(ctx, s)
	if err != nil {
		return VolumeMeta{}, Snapshot{}, err
	}
	none := block.Errorf(block.NotFound, "there is no snapshot %.80q; `firn snapshot ls` lists them", text)
	for _, of := range all {
		if one, there := of.withID(text); there {
			v, _, err := volumeByID(ctx, s, of.Volume.String(), none)
			if err == nil {
				err = v.checkNotInTrash()
			}
			return v, one, err
		}
	}
	return VolumeMeta{}, Snapshot{}, none
}

// withID returns the snapshot whose UUID is text, unless it is removed.
func (s *SnapshotsMeta) withID(text string) (Snapshot, bool) {
	id, err := block.ParseUUID(text)
	for _, one := range s.Snapshots {
		if err == nil && one.ID == id && !one.Removed() {
			return one, true
		}
	}
	return Snapshot{}, false
}
