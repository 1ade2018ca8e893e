package meta

import (
	"context"

	"firn.io/firn/internal/block"
)

// VolumeRecord is a group's replicated record of a volume (S8), as of the last Fence or settings
// change in that group.
type VolumeRecord struct {
	Group      block.GroupID
	Epoch      block.Epoch
	Nonce      block.Nonce
	Generation block.Generation
	SizeBytes  int64
	ReadOnly   bool
	Settings   block.SettingsCounter
	Layout     block.LayoutVersion // the layout version of Value
	// Tombstone means that the volume was deleted.
	Tombstone bool
	// Kept lists, in ascending order, the older generations that the group still keeps for snapshots.
	Kept []block.Generation
	// Value is the encoded VolumeMeta as of the last Fence or settings change in the group.
	Value []byte
}

// Agrees reports whether the catalog is at least as recent as the group's record. v is the catalog's
// value of the volume, or nil. A group learns of volumes, and of their deletion, only from the catalog.
// So a catalog that is behind the record was restored from a backup.
func (r *VolumeRecord) Agrees(v *VolumeMeta) bool {
	switch {
	case r.Tombstone:
		return v == nil || v.State == Deleting
	case v == nil:
		return len(r.Value) == 0 // there is nothing to rebuild the volume from
	case v.State == Deleting:
		return !r.refutesDeletion(v)
	case r.refutesSize(v), r.correctsSpans(v):
		return false
	}
	return v.Settings >= r.Settings && v.Epoch >= r.Epoch && v.Generation >= r.Generation && v.Layout >= r.Layout
}

// refutesDeletion reports whether v is being deleted from the trash although the group has seen it leave. A rescue
// raises the record's epoch without any attachment, so the epoch of the last Fence decides.
func (r *VolumeRecord) refutesDeletion(v *VolumeMeta) bool {
	if !v.deletionMissed(r.Epoch) {
		return false
	}
	was, err := r.decode(v.ID)
	return err == nil && was.Trash == nil && v.deletionMissed(was.Epoch)
}

// ReconcileVolume corrects the catalog after a restore from a backup, using a group's record of a
// volume. It adds a missing volume, updates an older value, adds entries for the snapshots that the
// backup lacks, and repeats a deletion that the restore has undone. If the catalog already agrees, it
// changes nothing, and corrected is false. If another volume has the name by now, the start of the
// volume's id is appended to the name. It fails with Invalid if the record does not describe a volume.
func ReconcileVolume(ctx context.Context, s Store, id block.VolumeID, r VolumeRecord) (corrected bool, err error) {
	err = attempt(ctx, "reconcile a volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		known := err == nil
		switch {
		case known && r.Agrees(&v), !known && block.KindOf(err) == block.NotFound && r.Agrees(nil):
			return true, nil
		case !known && block.KindOf(err) != block.NotFound:
			return false, err
		}
		var t Txn
		switch {
		case r.Tombstone:
			t, err = r.deleteAgain(ctx, s, v, kv)
		case known && v.State == Deleting:
			return false, backToTrash(ctx, s, v, kv) // the next attempt takes it out
		case known:
			t, err = r.correct(ctx, s, &v, kv)
		default:
			v, t, err = r.revive(ctx, s, id)
		}
		if err != nil {
			return false, err
		}
		if !r.Tombstone {
			snapshots, err := s.Get(ctx, SnapshotsKey(id))
			if err != nil {
				return false, err
			}
			all, err := DecodeSnapshots(snapshots)
			if err != nil {
				return false, err
			}
			if n := len(all.Snapshots); n > 0 { // the list may have outlived a damaged record of the volume
				v.Generation = max(v.Generation, all.Snapshots[n-1].Generation+1)
			}
			// The volume's size at each recovered snapshot is unknown, so use the largest known size. If
			// that is too large, the extra part of the snapshot just reads as zeros.
			largest := v
			largest.SizeBytes = max(v.SizeBytes, r.SizeBytes)
			all.recover(largest, r.Generation, r.Kept)
			if err := r.raise(&v, &all); err != nil {
				return false, err
			}
			t.If, t.Then = append(t.If, Unchanged(snapshots)), append(t.Then, all.put())
			t.Then = append(t.Then, Put(VolumeKey(id), EncodeVolume(v), 0))
		}
		res, err := s.Txn(ctx, t)
		corrected = res.Succeeded
		return corrected, err
	})
	return corrected, err
}

func (r *VolumeRecord) decode(id block.VolumeID) (VolumeMeta, error) {
	v, err := DecodeVolume(KV{Key: VolumeKey(id), Value: r.Value})
	if err != nil || v.ID != id {
		return v, block.Errorf(block.Invalid, "the value that a group keeps of volume %s does not decode: %v", id, err)
	}
	return v, nil
}

// revive builds the value and the initial transaction for a volume that is missing from the catalog.
func (r *VolumeRecord) revive(ctx context.Context, s Store, id block.VolumeID) (VolumeMeta, Txn, error) {
	v, err := r.decode(id)
	if err != nil {
		return v, Txn{}, err
	}
	name, err := s.Get(ctx, NameKey(v.Name))
	if err == nil && name.Exists() && string(name.Value) != id.String() {
		const added = 9
		v.Name = v.Name[:min(len(v.Name), MaxVolumeName-added)] + "-" + id.String()[:added-1]
		name, err = s.Get(ctx, NameKey(v.Name))
	}
	if err != nil {
		return v, Txn{}, err
	}
	v.Epoch = 0 // so that VolumeRecord.raise treats the group's epoch as newer
	v.Generation = 0
	if v.Pending.belongsTo(v.Settings) {
		v.Settings = 0 // so that it adopts the policy
	}
	t := Txn{
		If:   []Cond{Absent(VolumeKey(id)), Unchanged(name)},
		Then: []Op{Put(NameKey(v.Name), []byte(id.String()), 0)},
	}
	err = v.keepAncestors(ctx, s, &t)
	return v, t, err
}

// backToTrash undoes the deletion of a volume and of its ancestors, unless the catalog changes meanwhile. No data is
// gone yet, since the coordinator waits for the groups after a restore (S12).
func backToTrash(ctx context.Context, s Store, v VolumeMeta, kv KV) error {
	t := Txn{If: []Cond{Unchanged(kv)}}
	v.undelete(&t)
	t.Then = append(t.Then, Put(kv.Key, EncodeVolume(v), 0))
	if err := v.keepAncestors(ctx, s, &t); err != nil {
		return err
	}
	_, err := s.Txn(ctx, t)
	return err
}

// correct builds the initial transaction for a volume whose value is out of date. If the restored catalog
// has the volume in the trash but the group has seen a later attachment, somebody took the volume out of
// the trash after the backup. The transaction then takes it out again, so that the volume is not deleted
// when its time in the trash expires.
func (r *VolumeRecord) correct(ctx context.Context, s Store, v *VolumeMeta, kv KV) (Txn, error) {
	t := Txn{If: []Cond{Unchanged(kv)}}
	if v.Trash == nil || r.Epoch <= v.Epoch {
		return t, nil
	}
	return t, v.leaveTrash(ctx, s, &t)
}

// raise updates v from the group's record. If the epoch rises, the next owner waits as after a forced
// removal (F3), because the owner in the record may be alive.
func (r *VolumeRecord) raise(v *VolumeMeta, all *SnapshotsMeta) error {
	if wrong := r.correctsSpans(v); wrong || r.Layout > v.Layout {
		was, err := r.decode(v.ID)
		if err != nil {
			return err
		}
		v.Spans, v.Layout = was.Spans, was.Layout
		if wrong {
			v.Layout++ // a group that did not know the volume may have accepted the wrong spans
		}
	}
	if r.refutesSize(v) {
		v.SizeBytes = r.SizeBytes
	}
	if r.Settings > v.Settings || v.State == Creating {
		v.SizeBytes, v.ReadOnly, v.Settings = r.SizeBytes, r.ReadOnly, max(r.Settings, v.Settings)
		along, err := v.adoptValue(r.Value)
		if err != nil {
			return err
		}
		along.apply(v, all)
	}
	if v.WantBytes <= v.SizeBytes {
		v.WantBytes = 0
	}
	if len(v.Spans) < SpansFor(v.SizeBytes) {
		return block.Errorf(block.Invalid, "volume %s: a group knows a size of %d, and no groups for it",
			v.ID, v.SizeBytes)
	}
	v.State, v.Waiting = Ready, ""
	v.Generation = max(v.Generation, r.Generation)
	if era := r.Epoch.Era(); era > v.Epoch.Era() {
		was, _ := r.decode(v.ID)
		v.Closed = v.Closed || was.Closed
		v.enterEra(era)
	}
	if r.Epoch > v.Epoch {
		v.Epoch, v.Forced = r.Epoch, true
		owner := OwnerMeta{Nonce: r.Nonce}
		if was, err := r.decode(v.ID); err == nil {
			if was.Holder == r.Nonce {
				owner.Gateway, owner.Dir = was.HolderGateway, was.HolderDir
			}
			v.Closed = v.Closed || was.Closed
			if was.Admission.Since >= v.Admission.Since {
				v.Admission = was.Admission // hosts that were replaced since the backup stay out
			}
		}
		v.hold(owner)
	}
	return nil
}

// deleteAgain marks a volume as Deleting again, because its deletion began after the backup was
// made.
func (r *VolumeRecord) deleteAgain(ctx context.Context, s Store, v VolumeMeta, kv KV) (Txn, error) {
	name, err := s.Get(ctx, NameKey(v.Name))
	if err != nil {
		return Txn{}, err
	}
	t := Txn{If: []Cond{Unchanged(kv), Unchanged(name)}}
	if string(name.Value) == v.ID.String() {
		t.Then = append(t.Then, Delete(name.Key))
	}
	v.State, v.Waiting, v.WantBytes = Deleting, "", 0
	v.hold(OwnerMeta{})
	v.Epoch = max(v.Epoch, r.Epoch) + 1
	v.Settings++
	t.Then = append(t.Then, Put(kv.Key, EncodeVolume(v), 0))
	return t, nil
}
