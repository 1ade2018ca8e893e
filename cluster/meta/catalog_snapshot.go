package meta

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// MaxSnapshots bounds the snapshots of one volume, including those that are being removed.
const MaxSnapshots = 128

// SnapshotState is a stage in the life of a snapshot.
type SnapshotState string

const (
	// SnapshotTaking: the volume's owner is ending the generation in the groups. The snapshot has not
	// been reported to anybody yet, unless this state comes from a restored backup of the store.
	SnapshotTaking SnapshotState = "taking"
	// SnapshotReady: all groups have ended the generation, so the snapshot can be read.
	SnapshotReady SnapshotState = "ready"
	// SnapshotRetained: the snapshot was removed, but clones still read it. Older builds leave it alone.
	SnapshotRetained SnapshotState = "retained"
	// SnapshotRemoving: the groups are being told to drop the generation.
	SnapshotRemoving SnapshotState = "removing"
)

// Snapshot is one snapshot of a volume: an older generation, which nobody writes any more.
//
// The difference between two snapshots of a volume consists of the blocks in the newer one whose
// generation is above the older one's. Computing it requires the older snapshot to still exist: once
// its generation is dropped, the groups forget the blocks that only it saw.
type Snapshot struct {
	// ID is the UUID of the snapshot. Gateways cache it under this id, as if it were a volume.
	ID         block.VolumeID   `json:"id"`
	Name       string           `json:"name"`
	Generation block.Generation `json:"gen"`
	SizeBytes  int64            `json:"size"`
	// Created is in seconds since 1970. 0: unknown, since etcd was restored.
	Created int64         `json:"created"`
	State   SnapshotState `json:"state"`
	// Taker is the nonce of the owner that takes the snapshot.
	Taker block.Nonce `json:"taker,omitempty,string"`
	// Set is true while the snapshot is a member of a set for which FinishSet has not succeeded yet.
	Set bool `json:"set,omitempty"`
	// Plan names the part of the volume's schedule that the snapshot belongs to. It is empty if the
	// snapshot was taken on request.
	Plan string `json:"plan,omitempty"`
	// Due is the time by which the next backup should take a newer snapshot, in seconds since 1970. It
	// is 0 if the snapshot was not taken for a backup, or if the time is unknown.
	Due int64 `json:"due,omitempty"`
	// Store is the URL of the store for whose backup the snapshot was taken. Older builds drop it.
	Store string `json:"store,omitempty"`
	// Epoch is that of the last attachment that has ended with the volume unchanged since this scheduled
	// snapshot (see MarkIdle), or 0. While the volume still has this epoch and no owner, nothing was written
	// since the snapshot.
	Epoch block.Epoch `json:"epoch,omitempty"`
	// Cloned counts all clones ever made from the snapshot, so that each new clone changes the stored value.
	Cloned uint64 `json:"cloned,omitempty"`
	// Expendable means that the snapshot is removed early if disks fill up.
	Expendable bool `json:"expendable,omitempty"`
}

// Removed reports whether the snapshot was removed. The groups may still have its data.
func (s *Snapshot) Removed() bool { return s.State == SnapshotRetained || s.State == SnapshotRemoving }

// Geometry returns the geometry that clients of the snapshot see. v is its volume.
func (s *Snapshot) Geometry(v VolumeMeta) block.Geometry {
	g := v.Geometry()
	g.Name, g.ID, g.SizeBytes, g.ReadOnly = v.Name+"@"+s.Name, s.ID, s.SizeBytes, true
	return g
}

// SnapshotsMeta holds the snapshots of one volume. It has its own key instead of being part of VolumeMeta,
// because gateways of older builds drop unknown fields when they rewrite a VolumeMeta.
//
// Every generation below the volume's current one has an entry until all groups have dropped it. A
// group drops a generation only on a command, never because this list lacks it (S8).
type SnapshotsMeta struct {
	V         int            `json:"v"`
	Volume    block.VolumeID `json:"volume"`
	Snapshots []Snapshot     `json:"snapshots"` // ascending by generation
	// Schedule says which snapshots are taken regularly.
	Schedule Schedule `json:"schedule,omitempty"`
	// Tended only serves warnings, so it does no harm that older builds drop it.
	Tended Tending `json:"tended,omitzero"`
}

// SnapshotsKey returns the key of a volume's SnapshotsMeta.
func SnapshotsKey(volume block.VolumeID) string { return SnapshotsPrefix + volume.String() }

// ParseSnapshotsKey returns the volume id in a SnapshotsKey.
func ParseSnapshotsKey(key string) (block.VolumeID, error) {
	id, err := block.ParseUUID(strings.TrimPrefix(key, SnapshotsPrefix))
	if err != nil {
		return block.VolumeID{}, block.Wrap(block.Corrupt, err, "key %q names no volume", key)
	}
	return id, nil
}

// DecodeSnapshots decodes the snapshots of a volume. A key that does not exist has none.
func DecodeSnapshots(kv KV) (s SnapshotsMeta, err error) {
	if !kv.Exists() {
		s.Volume, err = ParseSnapshotsKey(kv.Key)
		return s, err
	}
	if err = decodeUpTo(feature.Clones.RecordVersion(), kv, &s, &s.V); err != nil {
		return SnapshotsMeta{}, err
	}
	last := block.Generation(0)
	for _, one := range s.Snapshots {
		if one.ID.IsZero() || one.Generation <= last || one.SizeBytes <= 0 || one.SizeBytes > MaxVolumeBytes {
			return SnapshotsMeta{}, block.Errorf(block.Corrupt, "key %q: an impossible snapshot %q", kv.Key, one.Name)
		}
		last = one.Generation
	}
	if s.Volume.IsZero() || len(s.Snapshots) > MaxSnapshots {
		return SnapshotsMeta{}, block.Errorf(block.Corrupt, "key %q: no volume, or too many snapshots", kv.Key)
	}
	return s, nil
}

// Find returns the snapshot with that name, ignoring case and those that were removed.
func (s *SnapshotsMeta) Find(name string) (Snapshot, bool) {
	i := slices.IndexFunc(s.Snapshots, func(one Snapshot) bool {
		return !one.Removed() && strings.EqualFold(one.Name, name)
	})
	if i < 0 {
		return Snapshot{}, false
	}
	return s.Snapshots[i], true
}

// Listed returns the snapshots that users see: all but the retained ones.
func (s *SnapshotsMeta) Listed() []Snapshot {
	retained := func(one Snapshot) bool { return one.State == SnapshotRetained }
	return slices.DeleteFunc(slices.Clone(s.Snapshots), retained)
}

// Readable returns the snapshots that clients can open.
func (s *SnapshotsMeta) Readable() []Snapshot {
	return slices.DeleteFunc(slices.Clone(s.Snapshots), func(one Snapshot) bool { return one.State != SnapshotReady })
}

// put returns the operation that stores s.
func (s *SnapshotsMeta) put() Op {
	if len(s.Snapshots) == 0 && len(s.Schedule) == 0 {
		return Delete(SnapshotsKey(s.Volume))
	}
	s.V = Format
	if slices.ContainsFunc(s.Snapshots, func(one Snapshot) bool { return one.Cloned > 0 }) {
		s.V = feature.Clones.RecordVersion()
	}
	return Put(SnapshotsKey(s.Volume), encode(s), 0)
}

// GetSnapshots returns the snapshots of a volume, in any state.
func GetSnapshots(ctx context.Context, s Store, volume block.VolumeID) (SnapshotsMeta, error) {
	kv, err := s.Get(ctx, SnapshotsKey(volume))
	if err != nil {
		return SnapshotsMeta{}, err
	}
	return DecodeSnapshots(kv)
}

// ListSnapshots returns the snapshots of all volumes that have any, in any state.
func ListSnapshots(ctx context.Context, s Store) ([]SnapshotsMeta, error) {
	return sortedList(ctx, s, SnapshotsPrefix, DecodeSnapshots, nil)
}

// Begin describes one snapshot for BeginSnapshots to start.
type Begin struct {
	Volume block.VolumeID
	// By is the nonce of the volume's owner. The field Now is the generation that the owner currently
	// writes with. After a restore of the store, it may be higher than the generation in the catalog.
	By  block.Nonce
	Now block.Generation
	// Want has the ID, the Name and the time of the snapshot.
	Want Snapshot
}

// Begun is the result of a Begin: the snapshot in state SnapshotTaking, and the volume with its next
// generation, which the owner must use from then on.
type Begun struct {
	Volume   VolumeMeta
	Snapshot Snapshot
}

// MaxSnapshotSet bounds the snapshots that one call begins.
const MaxSnapshotSet = 16

// CheckSetSize returns an error of kind Invalid unless n snapshots can be begun together.
func CheckSetSize(n int) error {
	if n < 1 || n > MaxSnapshotSet {
		return block.Errorf(block.Invalid, "%d volumes at one instant: name 1 to %d", n, MaxSnapshotSet)
	}
	return nil
}

// BeginSnapshots ends the current generations of volumes in the catalog, and adds an entry for each in state
// SnapshotTaking, in one transaction. A repeated call with the same IDs returns the result of the first.
//
// Kinds of errors: Exists if a volume has a snapshot of that name; Invalid for a bad name or too
// many snapshots; Unsupported if a node cannot remove snapshots; Fenced if the caller is not the
// owner.
func BeginSnapshots(ctx context.Context, s Store, all []Begin) (out []Begun, err error) {
	if err := CheckSetSize(len(all)); err != nil {
		return nil, err
	}
	for _, b := range all {
		if err := CheckSnapshotName(b.Want.Name); err != nil {
			return nil, err
		}
	}
	if err := Require(ctx, s, feature.Snapshots); err != nil {
		return nil, err
	}
	err = attempt(ctx, "take a snapshot", func() (bool, error) {
		out = out[:0]
		var t Txn
		for _, b := range all {
			one, err := b.begin(ctx, s, &t)
			if err != nil {
				return false, err
			}
			out = append(out, one)
		}
		if len(t.Then) == 0 { // an earlier call has begun them
			return true, nil
		}
		if err := claimAll(ctx, s, &t, out); err != nil {
			return false, err
		}
		// A caller that gives up now must still learn of the entries, to remove them. The store limits the wait.
		r, err := s.Txn(context.WithoutCancel(ctx), t)
		return r.Succeeded, err
	})
	return out, err
}

// begin adds the operations that begin one snapshot to t, unless the store already has that snapshot.
func (b *Begin) begin(ctx context.Context, s Store, t *Txn) (out Begun, err error) {
	v, vkv, err := readVolume(ctx, s, b.Volume)
	if err != nil {
		return out, err
	}
	owner, err := s.Get(ctx, OwnerKey(b.Volume))
	if err != nil {
		return out, err
	}
	if err := checkOwner(v, owner, b.By); err != nil {
		return out, err
	}
	kv, err := s.Get(ctx, SnapshotsKey(b.Volume))
	if err != nil {
		return out, err
	}
	all, err := DecodeSnapshots(kv)
	if err != nil {
		return out, err
	}
	if i := slices.IndexFunc(all.Snapshots, func(one Snapshot) bool { return one.ID == b.Want.ID }); i >= 0 {
		return Begun{v, all.Snapshots[i]}, nil
	}
	for i := range all.Snapshots {
		// An owner takes one snapshot at a time, so an entry still in state SnapshotTaking is left
		// over from an earlier attempt. If the owner still writes that generation, the snapshot was
		// never reported and can be removed. Otherwise it may be finished and have clones.
		if one := &all.Snapshots[i]; one.State == SnapshotTaking {
			one.orphan()
			if one.Generation >= b.Now {
				one.State = SnapshotRemoving
			}
		}
	}
	all.recover(v, b.Now, newest(b.Now))
	if _, there := all.Find(b.Want.Name); there {
		return out, block.Errorf(block.Exists,
			"there is a snapshot %s@%s already: choose another name, or remove it with `firn snapshot rm %s@%s`, which cannot be undone",
			v.Name, b.Want.Name, v.Name, b.Want.Name)
	}
	if len(all.Snapshots) >= MaxSnapshots {
		return out, block.Errorf(block.Invalid,
			"volume %q has %d snapshots, which is the limit: remove some with `firn snapshot rm`, which cannot be undone", v.Name, MaxSnapshots)
	}
	taken := b.Want
	taken.Generation, taken.SizeBytes = max(v.Generation, b.Now), v.SizeBytes
	taken.State, taken.Taker = SnapshotTaking, b.By
	v.Generation = taken.Generation + 1
	all.Snapshots = append(all.Snapshots, taken)
	t.If = append(t.If, Unchanged(vkv), Unchanged(owner), Unchanged(kv))
	t.Then = append(t.Then, Put(vkv.Key, EncodeVolume(v), 0), all.put())
	return Begun{v, taken}, nil
}

// recover adds the snapshot entries that are missing after the store was restored from an older backup. It
// adds one for each generation g with v.Generation <= g < now. The argument kept lists, in ascending order,
// the generations that one of the volume's groups still keeps. These become ready snapshots. That group has
// dropped the remaining generations, but other groups may still keep them. So these get entries in state
// SnapshotRemoving, without which their space would never be freed. If not all entries fit, snapshots take
// priority over removals, and newer generations over older ones.
func (s *SnapshotsMeta) recover(v VolumeMeta, now block.Generation, kept []block.Generation) {
	first := max(v.Generation, 1)
	room := func() bool { return len(s.Snapshots) < MaxSnapshots-1 } // reserves one entry for the next snapshot
	list := func(g block.Generation, state SnapshotState) {
		id := sha256.Sum256(fmt.Appendf(nil, "%s@%d", v.ID, g))
		s.Snapshots = append(s.Snapshots, Snapshot{ID: block.MarkUUID([16]byte(id[:16])),
			Name: fmt.Sprintf("recovered-%d", g), Generation: g, SizeBytes: v.SizeBytes, State: state})
	}
	for _, g := range slices.Backward(kept) {
		if g >= first && g < now && room() {
			list(g, SnapshotReady)
		}
	}
	for g := now; g > first && room(); g-- {
		if !slices.Contains(kept, g-1) {
			list(g-1, SnapshotRemoving)
		}
	}
	slices.SortFunc(s.Snapshots, func(a, b Snapshot) int { return cmp.Compare(a.Generation, b.Generation) })
}

// newest returns up to MaxSnapshots generations just below the given one. A caller that does not know which
// generations were dropped passes the result to SnapshotsMeta.recover as the list of kept generations. Dropped
// generations are then listed as ready snapshots, too. They cannot be read, but they can be removed.
func newest(now block.Generation) (all []block.Generation) {
	for g := now - min(now, MaxSnapshots); g < now; g++ {
		all = append(all, g)
	}
	return all
}

// RaiseGeneration gives a volume the generation that its groups have, if the store was restored from
// an older backup. It adds entries for the snapshots that the backup lacks. The argument by is the owner's nonce.
func RaiseGeneration(ctx context.Context, s Store, id block.VolumeID, by block.Nonce,
	now block.Generation) (v VolumeMeta, err error) {
	err = attempt(ctx, "adopt a newer generation", func() (bool, error) {
		var vkv KV
		if v, vkv, err = readVolume(ctx, s, id); err != nil {
			return false, err
		}
		owner, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		if err := checkOwner(v, owner, by); err != nil {
			return false, err
		}
		kv, err := s.Get(ctx, SnapshotsKey(id))
		if err != nil {
			return false, err
		}
		all, err := DecodeSnapshots(kv)
		if err != nil || now <= v.Generation {
			return err == nil, err
		}
		all.recover(v, now, newest(now))
		v.Generation = now
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(vkv), Unchanged(owner), Unchanged(kv)},
			Then: []Op{Put(vkv.Key, EncodeVolume(v), 0), all.put()}})
		return r.Succeeded, err
	})
	return v, err
}

// CheckSnapshotName returns an error of kind Invalid if name is not a legal name of a snapshot. The
// rules are those of volume names.
func CheckSnapshotName(name string) error { return checkName("snapshot name", name, MaxVolumeName) }

// changeSnapshot changes the entry with that id, or removes it if change returns false. It fails with NotFound if
// there is none. If g is not nil, the caller must be the coordinator. An entry that has clones becomes
// SnapshotRetained instead of SnapshotRemoving.
func changeSnapshot(ctx context.Context, s Store, g *Guard, volume, id block.VolumeID,
	change func(*Snapshot) (keep bool)) error {
	const what = "change a snapshot"
	return attempt(ctx, what, func() (bool, error) {
		kv, err := s.Get(ctx, SnapshotsKey(volume))
		if err != nil {
			return false, err
		}
		all, err := DecodeSnapshots(kv)
		if err != nil {
			return false, err
		}
		i := slices.IndexFunc(all.Snapshots, func(one Snapshot) bool { return one.ID == id })
		if i < 0 {
			return false, errNoSnapshot
		}
		was, t := all.Snapshots[i], Txn{If: []Cond{Unchanged(kv)}}
		if !change(&all.Snapshots[i]) {
			all.Snapshots = slices.Delete(all.Snapshots, i, i+1)
		} else if all.Snapshots[i] == was {
			return true, nil
		} else if all.Snapshots[i].State == SnapshotRemoving && was.State != SnapshotRemoving {
			if err := keepForRevert(ctx, s, volume, was, &t); err != nil {
				return false, err
			}
			if err := CheckNoSnapshotLUN(ctx, s, volume, was); err != nil {
				return false, err
			}
			if err := CheckNoClones(ctx, s, volume, was); errors.Is(err, block.Busy) {
				if all.Snapshots[i].retain(); all.Snapshots[i] == was {
					return true, nil
				}
			} else if err != nil {
				return false, err
			}
		}
		t.Then = []Op{all.put()}
		if g == nil {
			r, err := s.Txn(ctx, t)
			return r.Succeeded, err
		}
		t.If, t.Else = append(t.If, g.Conds()...), []Op{Read(ElectionKey)}
		done, _, err := guarded(ctx, s, what, *g, t)
		return done, err
	})
}

var errNoSnapshot = block.Errorf(block.NotFound, "the snapshot was removed")

// FinishSnapshot makes a snapshot ready, after all groups have ended its generation. It fails with NotFound if the
// snapshot was removed in the meantime.
func FinishSnapshot(ctx context.Context, s Store, volume, id block.VolumeID) error {
	gone := false
	err := changeSnapshot(ctx, s, nil, volume, id, func(one *Snapshot) bool {
		if gone = one.Removed(); !gone {
			one.State, one.Taker = SnapshotReady, 0
		}
		return true
	})
	if err == nil && gone {
		return errNoSnapshot
	}
	return err
}

// RemoveSnapshot starts the removal of a snapshot. Its name is free at once. The coordinator drops
// its generation in the groups, and then removes the entry. A snapshot that has clones is retained
// until the last one is flattened or gone. It fails with Busy if an unfinished revert needs the snapshot.
func RemoveSnapshot(ctx context.Context, s Store, volume, id block.VolumeID) error {
	return changeSnapshot(ctx, s, nil, volume, id, func(one *Snapshot) bool {
		one.State, one.Taker = SnapshotRemoving, 0
		return true
	})
}

// RecoverSnapshot marks a snapshot as ready after the gateway that was taking it has gone. The argument was is the
// entry as the caller saw it; if the entry has changed since, nothing is done. The snapshot is kept because it may in
// fact be finished: a restore of the store from a backup can set its state back to SnapshotTaking.
func RecoverSnapshot(ctx context.Context, s Store, g Guard, volume block.VolumeID, was Snapshot) error {
	return changeSnapshot(ctx, s, &g, volume, was.ID, func(one *Snapshot) bool {
		if *one == was {
			one.orphan()
		}
		return true
	})
}

// ForgetSnapshot removes the entry of a snapshot in state SnapshotRemoving, after all groups have
// dropped its generation. It is not an error if the entry is gone.
func ForgetSnapshot(ctx context.Context, s Store, g Guard, volume, id block.VolumeID) error {
	err := changeSnapshot(ctx, s, &g, volume, id, func(one *Snapshot) bool { return one.State != SnapshotRemoving })
	if err != nil && block.KindOf(err) == block.NotFound {
		return nil
	}
	return err
}

// CutSnapshotName splits the name of a snapshot, as in vm1@monday. ok is false for the name of a
// volume.
func CutSnapshotName(name string) (volume, snapshot string, ok bool) { return strings.Cut(name, "@") }

// FindSnapshot looks up a ready snapshot by its full name, such as vm1@monday, and returns it with its
// volume. A UUID can stand for either name, and that of the snapshot for both. It fails with NotFound if there is none.
func FindSnapshot(ctx context.Context, s Store, name string) (VolumeMeta, Snapshot, error) {
	volume, snapshot, named := CutSnapshotName(name)
	if !named && IsSnapshot(name) {
		v, one, err := SnapshotByID(ctx, s, name)
		if err != nil {
			return v, one, err
		}
		volume, snapshot = v.ID.String(), name
	}
	v, err := FindVolume(ctx, s, volume)
	if err != nil {
		return v, Snapshot{}, err
	}
	if _, notID := block.ParseUUID(volume); notID == nil && !strings.EqualFold(volume, v.ID.String()) {
		// That was a name. It may also be the UUID of the volume that has this snapshot.
		other, one, err := SnapshotByID(ctx, s, snapshot)
		if err == nil && strings.EqualFold(volume, other.ID.String()) && one.State == SnapshotReady {
			return other, one, nil
		}
	}
	all, err := GetSnapshots(ctx, s, v.ID)
	if err != nil {
		return v, Snapshot{}, err
	}
	one, there := all.withID(snapshot)
	if !there {
		one, there = all.Find(snapshot)
	}
	if v.IsStandby() && strings.EqualFold(snapshot, StandbySnapshot) {
		return findApplied(ctx, s, v)
	}
	if !there || one.State != SnapshotReady {
		return v, Snapshot{}, block.Errorf(block.NotFound, "volume %q has no snapshot %.80q; `firn snapshot ls %s` lists them",
			v.Name, snapshot, v.Name)
	}
	return v, one, nil
}
