package meta

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// TrashHours is how long a volume stays in the trash.
const TrashHours = 24

// TrashMeta describes a removed volume that is in the trash. The volume is Ready and keeps its data,
// but has another name, and gateways neither list nor open it.
type TrashMeta struct {
	// Name is the volume's name before its removal.
	Name string `json:"name"`
	// Hours is how many more hours the volume is kept. The coordinator counts them down, so that a
	// wrong system clock cannot delete a volume early.
	// At 0, the volume waits for a gateway to delete it (see AgeTrash).
	Hours int `json:"hours"`
}

func (v *VolumeMeta) checkNotInTrash() error {
	if v.Trash == nil {
		return nil
	}
	return block.Errorf(block.NotFound, "volume %q is in the trash: `firn trash restore %s` brings it back",
		v.Trash.Name, v.Name)
}

// DeleteVolume frees the volume's name and sets its state to Deleting, with a new epoch. The
// coordinator then deletes the data, and finally the volume's key. Kinds of errors: Busy if the volume
// is attached, was not released by its last owner, or is a LUN of an iSCSI target; NotFound if no
// volume has that name, perhaps because an earlier call took effect although it returned an error.
func DeleteVolume(ctx context.Context, s Store, name string) (VolumeMeta, error) {
	return removeVolume(ctx, s, name, block.VolumeID{}, (*VolumeMeta).delete, false)
}

// DeleteVolumeAs is like DeleteVolume, but deletes the named volume only if it has the given id. It fails with
// NotFound if another volume has the name now.
func DeleteVolumeAs(ctx context.Context, s Store, name string, id block.VolumeID) (VolumeMeta, error) {
	return removeVolume(ctx, s, name, id, (*VolumeMeta).delete, false)
}

// TrashVolume frees the volume's name and puts the volume into the trash. Otherwise it is like
// DeleteVolumeAs.
func TrashVolume(ctx context.Context, s Store, name string, id block.VolumeID) (VolumeMeta, error) {
	return removeVolume(ctx, s, name, id, (*VolumeMeta).trash, false)
}

// TrashParent is like TrashVolume, but also takes a volume whose clones are in use. Nothing deletes it from the
// trash before its last clone is flattened or deleted (S12).
func TrashParent(ctx context.Context, s Store, name string, id block.VolumeID) (VolumeMeta, error) {
	return removeVolume(ctx, s, name, id, (*VolumeMeta).trash, true)
}

func (v *VolumeMeta) trash() {
	v.Trash = &TrashMeta{Name: v.Name, Hours: TrashHours}
	v.Name = removedName(v.Name, v.ID)
}

const removedMark = ".removed-"

// removedName returns the name of a removed volume or snapshot whose data is still kept.
func removedName(name string, id block.VolumeID) string {
	suffix := removedMark + id.String()[:shortID]
	return strings.TrimRight(name[:min(len(name), MaxVolumeName-len(suffix))], "-_.") + suffix
}

// DescribeParent spells the full name of a clone's parent for a list, without the names of what was removed.
func DescribeParent(full string) string {
	volume, snapshot, _ := CutSnapshotName(full)
	if was, _, removed := strings.Cut(volume, removedMark); removed {
		return was + " (in the trash)"
	}
	if strings.Contains(snapshot, removedMark) {
		return volume
	}
	return full
}

// delete marks the volume for deletion. It raises the epoch, so that no gateway can write any more.
func (v *VolumeMeta) delete() {
	v.State, v.Waiting, v.WantBytes = Deleting, "", 0
	v.hold(OwnerMeta{})
	v.Epoch++
	v.Settings++
}

// deletionMissed reports whether the volume is being deleted from the trash by a catalog that did not know of the
// attachment with that epoch. Only a restored catalog does that, since a deletion raises the epoch.
func (v *VolumeMeta) deletionMissed(attached block.Epoch) bool {
	return v.State == Deleting && v.Trash != nil && attached >= v.Epoch
}

// undelete adds operations to t that move a volume from state Deleting to the trash. If a group has
// already deleted the volume, that group's record causes the catalog to mark it as Deleting again (see
// ReconcileVolume).
func (v *VolumeMeta) undelete(t *Txn) {
	if v.State = Ready; len(v.Spans) < SpansFor(v.SizeBytes) {
		v.State = Creating
	}
	// Undo the increments made by VolumeMeta.delete. No group has seen the incremented counters. But a group
	// may have reached the same number through a change made after the backup, and the catalog must then
	// count as older than that group.
	v.Epoch--
	v.Settings--
	if v.Trash == nil {
		v.trash()
	}
	t.If = append(t.If, Absent(NameKey(v.Name)))
	t.Then = append(t.Then, Put(NameKey(v.Name), []byte(v.ID.String()), 0))
}

// removeVolume frees the name of an unused volume. It calls the callback end, which marks the volume as
// deleted or moves it to the trash. Unless id is zero, the volume must have that id. If the callback
// renames the volume, the new name is reserved. despiteClones matters only for the trash.
func removeVolume(ctx context.Context, s Store, name string, id block.VolumeID,
	end func(*VolumeMeta), despiteClones bool) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "remove the volume", func() (bool, error) {
		v, kv, err := namedVolume(ctx, s, name)
		if err != nil {
			return false, err
		}
		if !id.IsZero() && v.ID != id {
			return false, block.Errorf(block.NotFound,
				"the name %q now belongs to another volume, %s: volume %s was renamed or removed in the meantime",
				name, v.ID, id)
		}
		uses, err := unused(ctx, s, v)
		if err != nil {
			return false, err
		}
		snapshots, err := s.Get(ctx, SnapshotsKey(v.ID))
		if err != nil {
			return false, err
		}
		v.Closed = v.Closed || uses.Exists() // the key goes, and the volume may come back
		name := v.Name                       // the argument may be a UUID
		end(&v)
		// A volume may go to the trash if all its clones are in the trash. It may be deleted only after all
		// its clones are deleted.
		if v.State == Deleting || !despiteClones {
			if err := checkClones(ctx, s, v.ID, Snapshot{}, v.State == Deleting); err != nil {
				return false, err
			}
		}
		out = v
		t := Txn{
			If: []Cond{Unchanged(kv), Absent(OwnerKey(v.ID)), ValueIs(NameKey(name), []byte(v.ID.String())),
				Unchanged(uses), Unchanged(snapshots)},
			Then: []Op{Delete(NameKey(name)), Put(kv.Key, EncodeVolume(v), 0), Delete(uses.Key)},
		}
		if v.State != Deleting {
			t.If = append(t.If, Absent(NameKey(v.Name)))
			t.Then = append(t.Then, Put(NameKey(v.Name), []byte(v.ID.String()), 0))
		}
		r, err := s.Txn(ctx, t)
		return r.Succeeded, err
	})
	return out, err
}

// unused checks that a volume is not in use, and returns its ISCSIUses key for the caller's transaction to
// compare. It fails with Busy if the volume is a LUN, is attached, or was not released by its last owner.
func unused(ctx context.Context, s Store, v VolumeMeta) (uses KV, err error) {
	owner, err := s.Get(ctx, OwnerKey(v.ID))
	if err != nil {
		return uses, err
	}
	if uses, err = s.Get(ctx, ISCSIUsesKey(v.ID)); err != nil {
		return uses, err
	}
	if err := checkUses(ctx, s, v, uses); err != nil {
		return uses, err
	}
	return uses, checkUnused(v, owner)
}

// ListTrash returns the volumes in the trash, in the order in which they expire.
func ListTrash(ctx context.Context, s Store) ([]VolumeMeta, error) {
	all, err := scanVolumes(ctx, s)
	if err != nil {
		return nil, err
	}
	return Trashed(all), nil
}

// OldestTrash returns the volumes in the trash, in the order of their removal. No date plays a part in it.
func OldestTrash(ctx context.Context, s Store) ([]VolumeMeta, error) {
	all, err := ListTrash(ctx, s)
	if err != nil {
		return nil, err
	}
	// Volumes that were removed within one hour have the same time left. Each got a new name key at its removal.
	names, _, err := s.List(ctx, NamesPrefix)
	if err != nil {
		return nil, err
	}
	named := make(map[string]Revision, len(names))
	for _, kv := range names {
		named[kv.Key] = kv.Created
	}
	slices.SortStableFunc(all, func(a, b VolumeMeta) int {
		return cmp.Or(cmp.Compare(a.Trash.Hours, b.Trash.Hours),
			cmp.Compare(named[NameKey(a.Name)], named[NameKey(b.Name)]))
	})
	return all, nil
}

// EmptyTrash calls remove, which is like DeleteVolumeAs, for the chosen volumes in the trash, clones before their
// parents. It skips volumes that are in use or have clones that are not deleted with them, and then returns an
// error of kind Busy that gives the reasons.
func EmptyTrash(chosen []VolumeMeta, remove func(VolumeMeta) error) error {
	for left := chosen; ; {
		var stay []VolumeMeta
		var why []string
		for _, v := range left {
			err := remove(v)
			switch {
			case errors.Is(err, block.Busy):
				stay, why = append(stay, v), append(why, err.Error())
			case err != nil && !errors.Is(err, block.NotFound): // it may have been restored or deleted meanwhile
				return err
			}
		}
		switch len(stay) {
		case 0:
			return nil
		case len(left):
			return block.Errorf(block.Busy, "deleted %d of %d; still in the trash: %s", len(chosen)-len(stay),
				len(chosen), strings.Join(firstFew(why), "; "))
		}
		left = stay
	}
}

// RestoreVolume takes a volume out of the trash and renames it. The argument name selects the volume,
// by its old name or by its name in the trash. The argument to is the new name; if it is empty, the
// volume gets its old name back. Kinds of errors: NotFound if there is no such volume; Invalid if
// several had that name; Exists if the new name is taken.
func RestoreVolume(ctx context.Context, s Store, name, to string) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "restore the volume", func() (bool, error) {
		found, err := FindTrash(ctx, s, name)
		if err != nil {
			return false, err
		}
		v, kv, err := readVolume(ctx, s, found.ID)
		if err != nil {
			return false, err
		}
		if v.Trash == nil || v.State == Deleting {
			return false, nil // look again
		}
		was := v.Name
		if v.Name = to; to == "" {
			v.Name = v.Trash.Name
		}
		if err := CheckVolumeName(v.Name); err != nil {
			return false, err
		}
		v.Trash = nil
		out = v
		t := Txn{
			If: []Cond{Unchanged(kv), Absent(NameKey(v.Name))},
			Then: []Op{Delete(NameKey(was)), Put(NameKey(v.Name), []byte(v.ID.String()), 0),
				Put(kv.Key, EncodeVolume(v), 0)},
			Else: []Op{Read(NameKey(v.Name))},
		}
		if err := claim(ctx, s, &t, v); err != nil {
			return false, err
		}
		r, err := s.Txn(ctx, t)
		if err == nil && !r.Succeeded && r.Read[0].Exists() {
			return false, block.Errorf(block.Exists,
				"there is a volume %q already: give this one another name with `firn trash restore %s NEW-NAME`",
				v.Name, was)
		}
		return r.Succeeded, err
	})
	return out, err
}

// leaveTrash adds operations to t that take a volume out of the trash. The volume gets its old name
// back if that name is free.
func (v *VolumeMeta) leaveTrash(ctx context.Context, s Store, t *Txn) error {
	name, err := s.Get(ctx, NameKey(v.Trash.Name))
	if err == nil && !name.Exists() {
		t.If = append(t.If, Unchanged(name))
		t.Then = append(t.Then, Delete(NameKey(v.Name)), Put(name.Key, []byte(v.ID.String()), 0))
		v.Name = v.Trash.Name
	}
	v.Trash = nil
	return err
}

// FindTrash returns the volume in the trash that has, or had, that name, or else that UUID. It fails with
// Invalid if several volumes had that name.
func FindTrash(ctx context.Context, s Store, name string) (VolumeMeta, error) {
	all, err := ListTrash(ctx, s)
	if err != nil {
		return VolumeMeta{}, err
	}
	all = slices.DeleteFunc(all, func(v VolumeMeta) bool { return !inScope(ctx, &v) })
	var found []VolumeMeta
	var names []string
	for _, v := range all {
		if strings.EqualFold(v.Name, name) {
			return v, nil
		}
		if strings.EqualFold(v.Trash.Name, name) {
			found, names = append(found, v), append(names, v.Name)
		}
	}
	if len(found) == 0 {
		for _, v := range all {
			if Identifies(name, v.ID.String()) {
				found, names = append(found, v), append(names, v.Name)
			}
		}
	}
	switch len(found) {
	case 0:
		return VolumeMeta{}, block.Errorf(block.NotFound, "there is no volume %.80q in the trash; `firn trash ls` lists them",
			name)
	case 1:
		return found[0], nil
	}
	return VolumeMeta{}, block.Errorf(block.Invalid, "%d volumes in the trash were called %q: use one of the names %s",
		len(found), name, strings.Join(names, ", "))
}

// Trashed filters volumes for those in the trash, and returns them in the order in which they expire.
func Trashed(volumes []VolumeMeta) (out []VolumeMeta) {
	for _, v := range volumes {
		if v.Trash != nil && v.State != Deleting {
			out = append(out, v)
		}
	}
	slices.SortStableFunc(out, func(a, b VolumeMeta) int { return cmp.Compare(a.Trash.Hours, b.Trash.Hours) })
	return out
}

// AgeTrash subtracts hours from a volume's remaining time in the trash. A volume without time left is
// marked for deletion, unless it has snapshots: only gateways know whether those have clients, so one of
// them deletes it (O1). It is no error if the volume is not in the trash, or has an owner.
// If it has deleted the volume, it returns the name that it had before its removal.
func AgeTrash(ctx context.Context, s Store, g Guard, id block.VolumeID, hours int) (deleted string, err error) {
	err = attempt(ctx, "delete a volume in the trash", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if errors.Is(err, block.NotFound) || err == nil && (v.Trash == nil || v.State == Deleting) {
			return true, nil
		}
		if err != nil {
			return false, err
		}
		snapshots, err := GetSnapshots(ctx, s, id)
		if err != nil {
			return false, err
		}
		t := Txn{If: append(g.Conds(), Unchanged(kv)), Else: []Op{Read(ElectionKey)}}
		if v.Trash.Hours > hours || len(snapshots.Readable()) > 0 {
			v.Trash = &TrashMeta{Name: v.Trash.Name, Hours: max(0, v.Trash.Hours-hours)}
		} else {
			uses, err := unused(ctx, s, v)
			if err == nil {
				err = CheckNoClones(ctx, s, id, Snapshot{})
			}
			if errors.Is(err, block.Busy) {
				return true, nil
			}
			if err != nil {
				return false, err
			}
			t.If = append(t.If, Absent(OwnerKey(id)), Unchanged(uses))
			t.Then = append(t.Then, Delete(NameKey(v.Name)), Delete(uses.Key))
			v.delete()
		}
		t.Then = append(t.Then, Put(kv.Key, EncodeVolume(v), 0))
		done, _, err := guarded(ctx, s, "delete a volume in the trash", g, t)
		if done && v.State == Deleting {
			deleted = v.Trash.Name
		}
		return done, err
	})
	return deleted, err
}
