package meta

import (
	"context"

	"firn.io/firn/internal/block"
)

// Acquired is the right to try an attachment (F1, step 1). The volume must not be exported before a
// Fence with its epoch and the owner's nonce is committed in every group.
type Acquired struct {
	Volume VolumeMeta // with the new epoch
	Owner  OwnerMeta
	// Wait means that an earlier owner was removed by force and may still serve reads from its
	// cache (F3). The new owner must wait one OwnerTTL between its last Fence and the export, and
	// then call MarkExported.
	Wait bool
}

// AcquireOwner takes a volume for a gateway. One transaction checks that there is no owner key, raises
// the epoch by one, and writes the owner key under the gateway's lease. o.Nonce must be new and not 0;
// o.Epoch is ignored. A repeated call with the same nonce returns the result of the first.
//
// An owner key with the same gateway id, Boot and Folder as o is replaced at once: the caller holds
// the lock of that folder, so the older process is dead. It fails with Busy, naming the owner, while another
// gateway owns the volume, and during a revert unless o performs it. It fails with Unavailable while the volume
// is being created, and when the lease has ended.
func AcquireOwner(ctx context.Context, s Store, id block.VolumeID, o OwnerMeta, lease LeaseID) (Acquired, error) {
	if o.Nonce == 0 || lease == 0 {
		return Acquired{}, block.Errorf(block.Internal, "volume %s is to be attached without a nonce or a lease", id)
	}
	var out Acquired
	err := attempt(ctx, "attach the volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		if err := attachable(v); err != nil {
			return false, err
		}
		if err := v.checkFollower(o); err != nil {
			return false, err
		}
		if err := v.CheckNotReverting(); err != nil && !o.Reverts {
			return false, err
		}
		ownerKV, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		if ownerKV.Exists() {
			old, err := DecodeOwner(ownerKV)
			if err != nil {
				return false, err
			}
			if old.Nonce == o.Nonce {
				if old.Epoch != v.Epoch {
					return false, nil // the volume changed between the two reads
				}
				out = Acquired{Volume: v, Owner: old, Wait: v.Forced}
				return true, nil
			}
			proved := old.Gateway == o.Gateway && o.Boot != "" && o.Dir != "" && old.Boot == o.Boot &&
				old.Dir == o.Dir
			if !proved {
				return false, block.Errorf(block.Busy,
					"volume %q is attached to gateway %q at %s: disconnect its clients, or detach it with `firn detach %s`",
					v.Name, old.Gateway, old.Addr, v.Name)
			}
		}
		v.Epoch++
		v.hold(o)
		o.V, o.Epoch = Format, v.Epoch
		out = Acquired{Volume: v, Owner: o, Wait: v.Forced}
		r, err := leased(ctx, s, Txn{
			If:   []Cond{Unchanged(kv), Unchanged(ownerKV)},
			Then: []Op{Put(kv.Key, EncodeVolume(v), 0), Put(ownerKV.Key, encode(o), lease)},
		})
		return r.Succeeded, err
	})
	if err != nil {
		return Acquired{}, err
	}
	return out, nil
}

func attachable(v VolumeMeta) error {
	switch v.State {
	case Creating:
		if v.Waiting != "" {
			return block.Errorf(block.Unavailable, "volume %q is still being created: %s", v.Name, v.Waiting)
		}
		return block.Errorf(block.Unavailable, "volume %q is still being created", v.Name)
	case Deleting:
		return block.Errorf(block.NotFound, "volume %q is being deleted", v.Name)
	}
	return nil
}

// RaiseEpoch gives the owner with that nonce a new epoch, higher than the argument seen. That argument is
// the highest epoch that any group reported when it refused the owner's Fence. Such a refusal happens after
// the store was restored from a backup, because the store then assigns epochs that the groups have already
// seen. The new owner must wait as after a forced removal (F3), and Acquired.Wait is set. RaiseEpoch fails with
// Fenced if the owner key no longer belongs to the caller.
func RaiseEpoch(ctx context.Context, s Store, id block.VolumeID, nonce block.Nonce,
	seen block.Epoch) (Acquired, error) {
	var out Acquired
	err := attempt(ctx, "raise the epoch", func() (bool, error) {
		v, kv, ownerKV, o, err := owned(ctx, s, id, nonce)
		if err != nil {
			return false, err
		}
		if v.Epoch > seen && v.Epoch == o.Epoch {
			out = Acquired{Volume: v, Owner: o, Wait: v.Forced}
			return true, nil
		}
		v.Epoch = max(v.Epoch, seen) + 1
		v.Forced = true
		v.hold(o)
		o.Epoch = v.Epoch
		out = Acquired{Volume: v, Owner: o, Wait: true}
		r, err := leased(ctx, s, Txn{
			If:   []Cond{Unchanged(kv), Unchanged(ownerKV)},
			Then: []Op{Put(kv.Key, EncodeVolume(v), 0), Put(ownerKV.Key, encode(o), ownerKV.Lease)},
		})
		return r.Succeeded, err
	})
	return out, err
}

// MarkExported records that the extra wait of Acquired.Wait is over, so that later owners do not
// repeat it.
func MarkExported(ctx context.Context, s Store, id block.VolumeID, nonce block.Nonce) error {
	return attempt(ctx, "note the export", func() (bool, error) {
		v, kv, ownerKV, _, err := owned(ctx, s, id, nonce)
		if err != nil || !v.Forced {
			return err == nil, err
		}
		v.Forced = false
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv), Unchanged(ownerKV)},
			Then: []Op{Put(kv.Key, EncodeVolume(v), 0)}})
		return r.Succeeded, err
	})
}

func owned(ctx context.Context, s Store, id block.VolumeID,
	nonce block.Nonce) (v VolumeMeta, kv, ownerKV KV, o OwnerMeta, err error) {
	if v, kv, err = readVolume(ctx, s, id); err != nil {
		return v, kv, ownerKV, o, err
	}
	if ownerKV, err = s.Get(ctx, OwnerKey(id)); err != nil {
		return v, kv, ownerKV, o, err
	}
	if err = checkOwner(v, ownerKV, nonce); err != nil {
		return v, kv, ownerKV, o, err
	}
	o, err = DecodeOwner(ownerKV)
	return v, kv, ownerKV, o, err
}

// ReattachOwner writes the owner key of a live attachment again, under a new lease. The old lease
// was lost because etcd was unreachable or was restored.
//
// It succeeds only if no other gateway has taken the volume. The key must be absent or belong to
// the caller. The stored epoch must not be above the attachment's, unless the caller's own
// RaiseEpoch raised it and the answer was lost. Otherwise it returns kind Fenced. The groups saw no
// new Fence, so the attachment keeps its epoch and nonce.
func ReattachOwner(ctx context.Context, s Store, id block.VolumeID, o OwnerMeta, lease LeaseID) error {
	o.V = Format
	return attempt(ctx, "attach the volume again", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		ownerKV, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		if ownerKV.Exists() {
			if err := checkOwner(v, ownerKV, o.Nonce); err != nil {
				return false, err
			}
		}
		// A volume that has been attached can be in state Creating only if the store was restored.
		// ReconcileVolume will soon correct the state.
		if v.State == Creating {
			return false, block.Errorf(block.Unavailable,
				"the metadata store has volume %q as it was before it was ready", v.Name)
		}
		if v.deletionMissed(o.Epoch) { // ReconcileVolume will undo it
			return false, block.Errorf(block.Unavailable,
				"the metadata store has volume %q as it was before it left the trash", v.Trash.Name)
		}
		if v.Epoch > o.Epoch && v.Holder != o.Nonce || v.State != Ready {
			return false, block.Errorf(block.Fenced, "volume %q has since been attached elsewhere or deleted", v.Name)
		}
		t := Txn{If: []Cond{Unchanged(kv), Unchanged(ownerKV)}}
		if v.Trash != nil && v.Epoch < o.Epoch { // see VolumeRecord.correct
			if err := v.leaveTrash(ctx, s, &t); err != nil {
				return false, err
			}
		}
		v.Epoch = max(v.Epoch, o.Epoch)
		o.Epoch = v.Epoch
		v.hold(o)
		t.Then = append(t.Then, Put(ownerKV.Key, encode(o), lease), Put(kv.Key, EncodeVolume(v), 0))
		r, err := leased(ctx, s, t)
		return r.Succeeded, err
	})
}

// ReleaseOwner ends an attachment cleanly. The caller has finished all operations and serves
// nothing any more. It is not an error if the volume or the key is gone, or if the key belongs to
// another owner.
func ReleaseOwner(ctx context.Context, s Store, id block.VolumeID, nonce block.Nonce) error {
	return attempt(ctx, "detach the volume", func() (bool, error) {
		ownerKV, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		v, kv, err := readVolume(ctx, s, id)
		if err != nil && block.KindOf(err) != block.NotFound {
			return false, err
		}
		t := Txn{If: []Cond{Unchanged(kv), Unchanged(ownerKV)}}
		if ownerKV.Exists() {
			o, err := DecodeOwner(ownerKV)
			if err != nil {
				return false, err
			}
			if o.Nonce == nonce {
				t.Then = append(t.Then, Delete(ownerKV.Key))
			}
		}
		if v.Holder == nonce && kv.Exists() {
			v.hold(OwnerMeta{})
			t.Then = append(t.Then, Put(kv.Key, EncodeVolume(v), 0))
		}
		if len(t.Then) == 0 {
			return true, nil
		}
		r, err := s.Txn(ctx, t)
		return r.Succeeded, err
	})
}

// ForceOwner removes an owner that may still be alive. The same transaction records this, so that
// the next owner waits (F3), and raises the epoch, so that the removed owner cannot return through
// ReattachOwner.
//
// nonce selects the owner, since another one may have the volume by now; 0 selects the current owner.
// ForceOwner also removes an owner whose key expired with its lease before it released the volume. It
// returns the removed owner. It fails with NotFound if that owner does not have the volume.
func ForceOwner(ctx context.Context, s Store, id block.VolumeID, nonce block.Nonce) (OwnerMeta, error) {
	var out OwnerMeta
	err := attempt(ctx, "detach the volume by force", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		ownerKV, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		switch {
		case ownerKV.Exists():
			if out, err = DecodeOwner(ownerKV); err != nil {
				return false, err
			}
		case v.Holder != 0:
			out = OwnerMeta{Gateway: v.HolderGateway, Nonce: v.Holder, Epoch: v.Epoch, Dir: v.HolderDir}
		default:
			return false, block.Errorf(block.NotFound, "volume %q is not attached", v.Name)
		}
		if nonce != 0 && out.Nonce != nonce {
			return false, block.Errorf(block.NotFound, "volume %q went to gateway %q", v.Name, out.Gateway)
		}
		v.Forced = v.Forced || ownerKV.Exists() // without a key, the owner's lease has already ended
		v.hold(OwnerMeta{})
		v.Epoch++
		r, err := s.Txn(ctx, Txn{
			If:   []Cond{Unchanged(kv), Unchanged(ownerKV)},
			Then: []Op{Delete(ownerKV.Key), Put(kv.Key, EncodeVolume(v), 0)},
		})
		return r.Succeeded, err
	})
	return out, err
}
