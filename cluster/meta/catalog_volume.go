package meta

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// NewVolume holds the settings of a volume to create.
type NewVolume struct {
	// ID is chosen by the caller, so that a repeated call finds the volume that the first call created.
	ID        block.VolumeID
	Name      string
	SizeBytes int64
	BlockSize int // 512 or 4096; 0 means 512
	Replicas  int // 0 means 3, or 1 if there are fewer than 3 nodes
	// QuotaBytes and TierAfter are as in VolumeMeta.
	QuotaBytes, TierAfter int64
	Limits                block.Limits
	// Policy is stored with the volume, if it names a store.
	Policy BackupPolicy
	// Origin, if set, is stored as by SetBackupOrigin.
	Origin *BackupOrigin
	// Closed is as in VolumeMeta. A clone of a closed volume is closed anyway.
	Closed bool
	// Site makes it a standby.
	Site *SiteMeta
	// Unfinished is as in VolumeMeta.
	Unfinished bool
	// CloneOf is the full name of the snapshot to clone, if any. A clone has the block size of the snapshot's
	// volume. Replicas then defaults to that volume's replica count, and SizeBytes to the snapshot's size.
	CloneOf string
	// Source is the backup of a live restore, which the caller has pinned.
	Source *SourceMeta
}

// CreateVolume reserves the name and writes the volume in state Creating. The coordinator makes it Ready.
// Kinds of errors: Exists if the name is taken; Invalid for a bad name, size, block size or number of
// replicas, or if there are fewer nodes than replicas. For a clone, also NotFound if there is no such
// snapshot, and Unsupported if some gateways or nodes do not support clones; the error names them.
// NoSpace if it does not fit a Quota.
func CreateVolume(ctx context.Context, s Store, n NewVolume) (v VolumeMeta, err error) {
	if n.CloneOf != "" {
		if err := Require(ctx, s, feature.Clones); err != nil {
			return v, err
		}
	}
	if err := checkLimits(ctx, s, n.Limits); err != nil {
		return v, err
	}
	asked := n
	err = attempt(ctx, "create the volume", func() (done bool, err error) {
		n, t := asked, Txn{}
		var parent *ParentMeta
		if n.CloneOf != "" {
			if parent, err = n.adopt(ctx, s, &t); err != nil {
				return false, err
			}
		}
		v, done, err = create(ctx, s, n, parent, t)
		return done, err
	})
	return v, err
}

// create is one attempt of CreateVolume. t holds the extra conditions and operations for a clone.
func create(ctx context.Context, s Store, n NewVolume, parent *ParentMeta, t Txn) (v VolumeMeta, done bool, err error) {
	if n.BlockSize == 0 {
		n.BlockSize = 512
	}
	if err := checkNew(n); err != nil {
		return v, false, err
	}
	if n.Replicas, err = replicasOfNew(ctx, s, n.Replicas); err != nil {
		return v, false, err
	}

	v = VolumeMeta{
		V: Format, ID: n.ID, Name: n.Name, SizeBytes: n.SizeBytes, BlockSize: n.BlockSize, Replicas: n.Replicas,
		QuotaBytes: n.QuotaBytes, TierAfter: n.TierAfter, Generation: 1, Settings: 1, State: Creating, Parent: parent,
	}
	if err := v.restoreFrom(ctx, s, n.Source, &t); err != nil {
		return v, false, err
	}
	v.Site = n.Site
	if err := closeNew(ctx, s, &v, n.Closed, &t); err != nil {
		return v, false, err
	}
	v.Unfinished, v.Limits = n.Unfinished, n.Limits
	if err := claim(ctx, s, &t, v); err != nil {
		return v, false, err
	}
	if err := v.Site.useStore(ctx, s, &t); err != nil {
		return v, false, err
	}
	t.If = append(t.If, Absent(NameKey(v.Name)), Absent(VolumeKey(v.ID)))
	t.Then = append(t.Then, Put(NameKey(v.Name), []byte(v.ID.String()), 0), Put(VolumeKey(v.ID), EncodeVolume(v), 0))
	if n.Origin != nil {
		notes := BackupsMeta{V: Format, Volume: v.ID, Origin: n.Origin}
		t.Then = append(t.Then, Put(BackupsKey(v.ID), encode(notes), 0))
	}
	if n.Policy.Store != "" {
		t.Then = append(t.Then, putBackupPolicy(v.ID, n.Policy))
	}
	t.Else = []Op{Read(VolumeKey(v.ID)), Read(NameKey(v.Name))}
	r, err := s.Txn(ctx, t)
	switch {
	case err != nil || r.Succeeded:
		return v, true, err
	case r.Read[0].Exists():
		v, err = DecodeVolume(r.Read[0])
		return v, true, err
	case r.Read[1].Exists():
		return VolumeMeta{}, false, taken(v.Name)
	}
	return v, false, nil // the snapshot or a quota has changed: look again
}

// defaultReplicas is what a new volume gets if there are nodes enough. Otherwise it gets one replica, since two
// survive no more failures.
const defaultReplicas = 3

// replicasOfNew returns the number of replicas of a new volume, given the number that was asked for, or 0.
func replicasOfNew(ctx context.Context, s Store, asked int) (int, error) {
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return 0, err
	}
	// Nodes count even if they are down, have a failed disk, or await their replacement. Otherwise a volume
	// created during such an outage would get one replica, and keep that count after the repair.
	replicas := cmp.Or(asked, defaultReplicas)
	if awaits, err := awaitsNode(ctx, s, nodes, replicas); awaits || err != nil {
		return replicas, err
	}
	if asked == 0 && len(nodes) < replicas {
		replicas = 1
	}
	return replicas, checkNodes(ctx, s, replicas)
}

// checkNodes returns an error of kind Invalid if there are too few nodes for that many replicas.
func checkNodes(ctx context.Context, s Store, replicas int) error {
	nodes, err := ListNodes(ctx, s)
	if err != nil {
		return err
	}
	nodes = slices.DeleteFunc(nodes, func(node NodeMeta) bool { return !node.Usable() })
	if replicas <= len(nodes) {
		return nil
	}
	live, err := ListLive(ctx, s)
	if err != nil {
		return err
	}
	down := 0
	for _, node := range nodes {
		if _, alive := live[node.ID]; !alive {
			down++
		}
	}
	return block.Errorf(block.Invalid, "%s", TooFewNodes(replicas, len(nodes)-down, down))
}

// taken returns the error for a name that is in use.
func taken(name string) error {
	return block.Errorf(block.Exists, "there is a volume %q already (upper and lower case are the same): choose another name", name)
}

// TooFewNodes returns a message that explains why the given number of replicas is impossible. up
// and down are the numbers of nodes that run and do not run, counting only those with a disk that
// has not failed.
func TooFewNodes(replicas, up, down int) string {
	text := fmt.Sprintf("%d replicas need %d nodes with a working disk, the cluster has %d", replicas, replicas, up)
	if down > 0 {
		text += fmt.Sprintf(" (and %d down)", down)
	}
	return text
}

func checkNew(n NewVolume) error {
	if err := CheckVolumeName(n.Name); err != nil {
		return err
	}
	if n.ID.IsZero() {
		return block.Errorf(block.Internal, "volume %q is to be created without an id", n.Name)
	}
	if n.BlockSize != 512 && n.BlockSize != 4096 {
		return block.Errorf(block.Invalid, "block size %d: use 512 or 4096", n.BlockSize)
	}
	if err := CheckSize(n.SizeBytes, n.BlockSize); err != nil {
		return err
	}
	if err := cmp.Or(checkQuota(n.QuotaBytes), checkTierAfter(n.TierAfter)); err != nil {
		return err
	}
	if n.Replicas < 0 || n.Replicas > MaxReplicas || n.Replicas > 0 && n.Replicas%2 == 0 {
		return block.Errorf(block.Invalid, "%d replicas: use 1, 3 or 5", n.Replicas)
	}
	return nil
}

// CheckSize returns an error of kind Invalid if a volume cannot have that size.
func CheckSize(sizeBytes int64, blockSize int) error {
	switch {
	case sizeBytes <= 0:
		return block.Errorf(block.Invalid, "size %d: it must be above 0", sizeBytes)
	case sizeBytes%int64(blockSize) != 0:
		return block.Errorf(block.Invalid,
			"size %d is no multiple of the block size %d: it is in bytes, unless it has a unit, as in 10G",
			sizeBytes, blockSize)
	case sizeBytes > MaxVolumeBytes:
		return block.Errorf(block.Invalid, "size %d: the largest is %d (%d TiB)",
			sizeBytes, int64(MaxVolumeBytes), MaxVolumeBytes>>40)
	}
	return nil
}

// Usable reports whether the node has a disk that can take new replicas.
func (n *NodeMeta) Usable() bool {
	for _, d := range n.Disks {
		if !d.Failed && !d.Absent {
			return true
		}
	}
	return false
}

// RenameVolume renames a volume, attached or not. The old name is free at once. Kinds of errors:
// Exists if the new name is taken; NotFound if no volume has the old name, perhaps because an
// earlier call took effect although it returned an error.
func RenameVolume(ctx context.Context, s Store, name, to string) (VolumeMeta, error) {
	if err := CheckVolumeName(to); err != nil {
		return VolumeMeta{}, err
	}
	var out VolumeMeta
	err := attempt(ctx, "rename the volume", func() (bool, error) {
		v, kv, err := findVolume(ctx, s, name)
		if err != nil {
			return false, err
		}
		if out = v; v.Name == to {
			return true, nil
		}
		name := v.Name // the argument may be a UUID
		v.Name, v.Unfinished = to, false
		out = v
		t := Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, EncodeVolume(v), 0)}}
		if NameKey(name) != NameKey(to) {
			t.If = append(t.If, Absent(NameKey(to)))
			t.Then = append(t.Then, Delete(NameKey(name)), Put(NameKey(to), []byte(v.ID.String()), 0))
			t.Else = []Op{Read(NameKey(to))}
		}
		if err := claim(ctx, s, &t, v); err != nil {
			return false, err
		}
		r, err := s.Txn(ctx, t)
		if err == nil && !r.Succeeded && len(r.Read) > 0 && r.Read[0].Exists() {
			return false, taken(to)
		}
		return r.Succeeded, err
	})
	return out, err
}

// UpdateVolume changes settings of a volume. change may edit SizeBytes, WantBytes, ReadOnly, Revert,
// Generation or Epoch, or refuse with an error. If it changes SizeBytes or ReadOnly but not Settings,
// UpdateVolume raises Settings by one. Settings never falls.
//
// The argument by is the caller's nonce if the caller owns the volume, and otherwise 0. With 0, the call
// fails with kind Busy and names the owner if there is one, because changes that the groups must know of go
// through the owner (F8). With a nonce, it fails with kind Fenced unless that nonce is the current owner's.
func UpdateVolume(ctx context.Context, s Store, id block.VolumeID, by block.Nonce,
	change func(*VolumeMeta) error) (VolumeMeta, error) {
	return updateVolume(ctx, s, id, by, func(v *VolumeMeta, t *Txn) error {
		before := v.claimedReplicas()
		if err := change(v); err != nil {
			return err
		}
		return claimReplicas(ctx, s, t, before, *v)
	})
}

// updateVolume is UpdateVolume for a change that may add to the transaction.
func updateVolume(ctx context.Context, s Store, id block.VolumeID, by block.Nonce,
	change func(*VolumeMeta, *Txn) error) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "change the volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		if v.State == Deleting {
			return false, block.Errorf(block.NotFound, "volume %s is being deleted", id)
		}
		owner, err := s.Get(ctx, OwnerKey(id))
		if err != nil {
			return false, err
		}
		if err := checkOwner(v, owner, by); err != nil {
			return false, err
		}
		was, t := v, Txn{If: []Cond{Unchanged(owner)}}
		if err := change(&v, &t); err != nil {
			return false, err
		}
		if err := CheckSize(v.SizeBytes, v.BlockSize); err != nil {
			return false, err
		}
		if v.Settings == was.Settings && (v.SizeBytes != was.SizeBytes || v.ReadOnly != was.ReadOnly) {
			v.Settings++
		}
		if v.Settings < was.Settings || v.Epoch < was.Epoch || v.Generation < was.Generation {
			return false, block.Errorf(block.Internal, "volume %s: settings, epoch and generation never fall", id)
		}
		if v.State == Ready && len(v.Spans) < SpansFor(v.SizeBytes) {
			return false, block.Errorf(block.Internal,
				"volume %s: it has no groups for a size of %d; set WantBytes first", id, v.SizeBytes)
		}
		if v.WantBytes <= v.SizeBytes {
			v.WantBytes = 0
		}
		out = v
		return commitVolume(ctx, s, v, kv, t)
	})
	return out, err
}

// commitVolume runs t and stores v, if the volume is still as in kv.
func commitVolume(ctx context.Context, s Store, v VolumeMeta, kv KV, t Txn) (bool, error) {
	if b := EncodeVolume(v); string(b) != string(kv.Value) {
		t.Then = append(t.Then, Put(kv.Key, b, 0))
	}
	if len(t.Then) == 0 {
		return true, nil
	}
	t.If = append(t.If, Unchanged(kv))
	r, err := s.Txn(ctx, t)
	return r.Succeeded, err
}

// CheckUnused returns an error of kind Busy, which names the gateway, if a gateway has the volume
// or may still have clients on it.
func CheckUnused(ctx context.Context, s Store, v VolumeMeta) error {
	owner, err := s.Get(ctx, OwnerKey(v.ID))
	if err != nil {
		return err
	}
	return checkUnused(v, owner)
}

func checkUnused(v VolumeMeta, owner KV) error {
	if err := checkOwner(v, owner, 0); err != nil {
		return err
	}
	return v.CheckGivenBack()
}

func checkOwner(v VolumeMeta, kv KV, by block.Nonce) error {
	if by == 0 && !kv.Exists() {
		return nil
	}
	if !kv.Exists() {
		return block.Errorf(block.Fenced, "volume %q is not attached here any more", v.Name)
	}
	o, err := DecodeOwner(kv)
	if err != nil {
		return err
	}
	if by == 0 {
		return block.Errorf(block.Busy,
			"volume %q is attached to gateway %q at %s: disconnect its clients, or detach it with `firn detach %s`",
			v.Name, o.Gateway, o.Addr, v.Name)
	}
	if o.Nonce != by {
		return block.Errorf(block.Fenced, "volume %q was taken by gateway %q", v.Name, o.Gateway)
	}
	return nil
}

// WantSize asks the coordinator to add the spans for a larger size. It works with and without an
// owner. The volume itself grows later, by UpdateVolume, once it has SpansFor(sizeBytes) spans.
// From now on, quotas count the larger size.
func WantSize(ctx context.Context, s Store, id block.VolumeID, sizeBytes int64) (VolumeMeta, error) {
	var out VolumeMeta
	err := attempt(ctx, "grow the volume", func() (bool, error) {
		v, kv, err := readVolume(ctx, s, id)
		if err != nil {
			return false, err
		}
		if err := CheckSize(sizeBytes, v.BlockSize); err != nil {
			return false, err
		}
		if v.State == Deleting {
			return false, block.Errorf(block.NotFound, "volume %q is being deleted", v.Name)
		}
		if out = v; sizeBytes <= max(v.SizeBytes, v.WantBytes) {
			return true, nil
		}
		v.WantBytes = sizeBytes
		out = v
		var t Txn
		if err := claim(ctx, s, &t, v); err != nil {
			return false, err
		}
		return commitVolume(ctx, s, v, kv, t)
	})
	return out, err
}

// AdoptSettings stores the settings of a group's record, unless the catalog has newer ones. It fails like UpdateVolume.
func AdoptSettings(ctx context.Context, s Store, id block.VolumeID, by block.Nonce,
	r VolumeRecord) (VolumeMeta, error) {
	return updateVolume(ctx, s, id, by, func(v *VolumeMeta, t *Txn) error {
		// A node of an older build may have adopted the settings without their policy.
		if r.Settings < v.Settings || r.Settings == v.Settings && !v.Pending.belongsTo(r.Settings) {
			return nil
		}
		v.SizeBytes, v.ReadOnly, v.Settings = r.SizeBytes, r.ReadOnly, r.Settings
		along, err := v.adoptValue(r.Value)
		if err != nil {
			return err
		}
		return along.prepare(ctx, s, v, t)
	})
}

// adoptValue updates v from a newer, encoded VolumeMeta, and returns the policy that the caller must store with it.
// It copies only the changes for which a group's record of the volume has no field of its own:
//
//   - The removal of the parent by a flatten. The groups then hold range markers wherever the parent's
//     data would otherwise show through. The end of a live restore is the same.
//   - The start and the end of a revert. Devices that used the volume before are never admitted again,
//     since their hosts may have cached the old content (F9).
//   - The state of a standby, to whose earlier devices the same applies.
func (v *VolumeMeta) adoptValue(newer []byte) (along Policy, err error) {
	if len(newer) == 0 {
		return along, nil
	}
	now, err := DecodeVolume(KV{Key: VolumeKey(v.ID), Value: newer})
	if err != nil {
		return along, err
	}
	if now.Pending.belongsTo(now.Settings) {
		if along = now.Pending.Policy; v.Pending.belongsTo(now.Settings) {
			along = v.Pending.Policy // without what was set since
		}
	}
	v.Pending, v.LastRevert = nil, now.LastRevert
	if v.Parent != nil {
		v.Parent = now.Parent
	}
	if v.Restoring() {
		v.Source = now.Source
	}
	if v.Revert, v.Site = now.Revert, now.Site; v.Revert != nil || v.IsStandby() {
		v.Admission = Admission{Since: v.Epoch}
	}
	return along, nil
}
