package meta

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"firn.io/firn/internal/block"
)

// MaxAncestors bounds the chain of snapshots that a clone reads through: its parent, the parent's own
// parent, and so on.
const MaxAncestors = 8

// ParentMeta is the snapshot that a clone was made from. A clone has groups of its own. Blocks that
// were never written in the clone show the snapshot's data.
//
// The catalog keeps the snapshot and its volume as long as a clone in any state but Deleting refers to the
// snapshot. Groups keep a generation until they are told to drop it. So a clone is readable even if a
// restored etcd lacks the snapshot's entry.
type ParentMeta struct {
	Volume     block.VolumeID   `json:"volume"`
	Generation block.Generation `json:"gen"`
	// Snapshot is the id under which gateways cache the snapshot.
	Snapshot block.VolumeID `json:"snapshot"`
	// SizeBytes is the size of the snapshot. Beyond that size, a clone's unwritten blocks read as zeros.
	SizeBytes int64 `json:"size"`
}

// View returns a Snapshot value with which the parent's data can be read.
func (p *ParentMeta) View() Snapshot {
	return Snapshot{ID: p.Snapshot, Generation: p.Generation, SizeBytes: p.SizeBytes, State: SnapshotReady}
}

// Ancestors returns the volumes that a clone and its snapshots are read from, besides the clone
// itself: the volume of its parent snapshot, then the volume of that volume's parent, and so on.
func Ancestors(ctx context.Context, s Store, v VolumeMeta) (out []VolumeMeta, err error) {
	for p := v.Parent; p != nil; p = v.Parent {
		if len(out) == MaxAncestors {
			return nil, block.Errorf(block.Corrupt, "volume %s: a clone of more than %d others", v.ID, MaxAncestors)
		}
		if v, err = GetVolume(ctx, s, p.Volume); err != nil {
			return nil, err
		}
		out = append(out, v)
	}
	return out, nil
}

// adopt makes n a clone of the snapshot n.CloneOf, and fills in n's unset fields from the snapshot. It
// adds operations to t that prevent the snapshot's removal.
func (n *NewVolume) adopt(ctx context.Context, s Store, t *Txn) (*ParentMeta, error) {
	v, one, err := FindSnapshot(ctx, s, n.CloneOf)
	if err != nil {
		return nil, err
	}
	full := v.Name + "@" + one.Name
	v, vkv, err := readVolume(ctx, s, v.ID)
	if err != nil {
		return nil, err
	}
	above, err := Ancestors(ctx, s, v)
	switch {
	case err != nil:
		return nil, err
	case len(above) == MaxAncestors:
		return nil, block.Errorf(block.Invalid, "%s is a clone of a clone, %d times: copy it to a file with `qemu-img convert`, and `firn volume import` that",
			full, MaxAncestors)
	case n.SizeBytes != 0 && n.SizeBytes < one.SizeBytes:
		return nil, block.Errorf(block.Invalid, "%s has %d bytes, and a clone cannot be smaller: give it at least that",
			full, one.SizeBytes)
	}
	if n.SizeBytes == 0 {
		n.SizeBytes = one.SizeBytes
	}
	if n.Replicas == 0 {
		n.Replicas = v.Replicas
	}
	n.BlockSize = v.BlockSize
	kv, err := s.Get(ctx, SnapshotsKey(v.ID))
	if err != nil {
		return nil, err
	}
	all, err := DecodeSnapshots(kv)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all.Snapshots, func(o Snapshot) bool { return o.ID == one.ID && o.State == SnapshotReady })
	if i < 0 || v.State != Ready || v.Trash != nil {
		return nil, block.Errorf(block.NotFound, "%s was removed", full)
	}
	all.Snapshots[i].Cloned++
	t.If = append(t.If, Unchanged(vkv), Unchanged(kv))
	t.Then = append(t.Then, all.put())
	return &ParentMeta{Volume: v.ID, Generation: one.Generation, Snapshot: one.ID, SizeBytes: one.SizeBytes}, nil
}

// TemplateName returns the name of the snapshot that clones of a read-only volume are made from. The name
// contains the settings counter, so that different content gets a different name: the content can change
// only if the volume is made writable, which raises the counter. It also contains a prefix of the volume's
// id, to avoid clashes with names that users choose.
func (v *VolumeMeta) TemplateName() string {
	return fmt.Sprintf("template-%d-%x", v.Settings, v.ID[:4])
}

// IsTemplate reports whether v is read-only, and has a snapshot of its content for clones.
func (v *VolumeMeta) IsTemplate(snapshots SnapshotsMeta) bool {
	one, there := snapshots.Find(v.TemplateName())
	return v.ReadOnly && there && one.State == SnapshotReady
}

// CheckFlat returns an error of kind Busy if a clone's tie cannot end now, because it has snapshots or
// clones of its own that still need its parent. The kind is Unavailable while its groups may keep a snapshot that a
// restored catalog would list again (S12). now is the generation that the owner writes.
func CheckFlat(ctx context.Context, s Store, id block.VolumeID, now block.Generation) error {
	v, err := GetVolume(ctx, s, id)
	if err != nil {
		return err
	}
	if v.Generation < now {
		return block.Errorf(block.Unavailable,
			"the catalog does not list all snapshots of volume %q: after a restore of etcd, wait a minute", v.Name)
	}
	all, err := GetSnapshots(ctx, s, id)
	if err != nil {
		return err
	}
	if _, err := PlanFlatten(ctx, s, id, func(Snapshot) bool { return false }); err != nil || len(all.Snapshots) == 0 {
		return err
	}
	return block.Errorf(block.Unavailable,
		"volume %q needs its parent until its removed snapshots are deleted: if that lasts, `firn health` says which nodes are down",
		v.Name)
}

// PlanFlatten is like CheckFlat, but removed snapshots are no obstacle, nor are those for which spare is true. It
// returns the latter, and the caller must remove them before the tie ends. A schedule is an obstacle, since it takes a
// snapshot at any time.
func PlanFlatten(ctx context.Context, s Store, id block.VolumeID, spare func(Snapshot) bool) ([]Snapshot, error) {
	v, err := GetVolume(ctx, s, id)
	if err != nil {
		return nil, err
	}
	all, err := GetSnapshots(ctx, s, id)
	if err != nil {
		return nil, err
	}
	var spares []Snapshot
	var history []string
	for _, one := range all.Snapshots {
		switch {
		case one.Removed():
		case spare(one):
			spares = append(spares, one)
		default:
			history = append(history, one.Name)
		}
	}
	stop := fmt.Sprintf("stop its schedule with `firn volume set %s snapshots=none`", v.Name)
	switch {
	case len(history) > 0:
		instead := "remove them"
		if len(all.Schedule) > 0 {
			instead = stop + " and " + instead
		}
		return nil, block.Errorf(block.Busy,
			"volume %q has snapshots, which need its parent too: %s. To keep them, flatten a clone of a new snapshot instead. This volume can be flattened only if you %s, which loses that history for good",
			v.Name, strings.Join(firstFew(history), ", "), instead)
	case len(all.Schedule) > 0:
		return nil, block.Errorf(block.Busy,
			"volume %q is about to get snapshots, which would need its parent too: %s, flatten it, and then set snapshots=%s again",
			v.Name, stop, all.Schedule)
	case len(all.Snapshots) > 0: // clones of removed snapshots read the parent through v
		return spares, cmp.Or(CheckNoClones(ctx, s, id, Snapshot{}), CheckNoSnapshotLUN(ctx, s, id, spares...))
	}
	return nil, nil
}

// Clones filters a list of volumes. It returns those that were cloned from snapshots of the given volume and
// still need these snapshots, including clones in the trash.
func Clones(all []VolumeMeta, of block.VolumeID) (out []VolumeMeta) {
	for _, v := range all {
		if v.Parent != nil && v.Parent.Volume == of && v.State != Deleting {
			out = append(out, v)
		}
	}
	return out
}

// Descendants is like Clones, but also returns the clones' clones, and so on.
func Descendants(all []VolumeMeta, of block.VolumeID) (out []VolumeMeta) {
	level := Clones(all, of)
	for range MaxAncestors {
		var next []VolumeMeta
		for _, v := range level {
			next = append(next, Clones(all, v.ID)...)
		}
		out, level = append(out, level...), next
	}
	return out
}

// CheckNoClones returns an error of kind Busy if clones depend on the given snapshot of a volume. A
// zero Snapshot stands for all of the volume's snapshots.
//
// The caller must read the volume's SnapshotsMeta before the call, and compare it in the transaction
// that does the removal. Creating a clone changes that value, so no clone can appear in between.
func CheckNoClones(ctx context.Context, s Store, of block.VolumeID, one Snapshot) error {
	return checkClones(ctx, s, of, one, true)
}

// checkClones is like CheckNoClones, but clones in the trash count only if trashed is set.
func checkClones(ctx context.Context, s Store, of block.VolumeID, one Snapshot, trashed bool) error {
	all, err := ListVolumes(ctx, s)
	if err != nil {
		return err
	}
	Mask(ctx, all)
	var names []string
	for _, c := range Clones(all, of) {
		if one.Generation != 0 && c.Parent.Generation != one.Generation {
			continue
		}
		if c.Trash == nil {
			names = append(names, c.Name)
		} else if trashed {
			names = append(names, c.Name+" (in the trash)")
		}
	}
	if len(names) == 0 {
		return nil
	}
	what := of.String()
	if i := slices.IndexFunc(all, func(v VolumeMeta) bool { return v.ID == of }); i >= 0 {
		what = all[i].Name
	}
	if one.Name != "" {
		what += "@" + one.Name
	}
	clones := "a clone"
	if len(names) > 1 {
		clones = "clones"
	}
	return block.Errorf(block.Busy, "%s has %s, which would lose data: first remove or flatten %s", what, clones,
		strings.Join(firstFew(names), ", "))
}

// keepAncestors adds operations to t that keep every snapshot and volume that a clone reads from. It is
// used when a clone is added back to a restored catalog, which may have begun to remove those snapshots
// and volumes in the meantime.
func (v *VolumeMeta) keepAncestors(ctx context.Context, s Store, t *Txn) error {
	p := v.Parent
	for depth := 0; p != nil && depth < MaxAncestors; depth++ {
		if err := p.keep(ctx, s, t); err != nil {
			return err
		}
		of, kv, err := readVolume(ctx, s, p.Volume)
		t.If = append(t.If, Unchanged(kv))
		if errors.Is(err, block.NotFound) { // the ancestor's own groups will add it back to the catalog
			return nil
		}
		if err != nil {
			return err
		}
		if p = nil; of.State == Deleting {
			of.undelete(t)
			p = of.Parent
		}
		// Write the value even if it is unchanged, so that a concurrent removal checks for clones again.
		t.Then = append(t.Then, Put(kv.Key, EncodeVolume(of), 0))
	}
	return nil
}

// keep adds operations to t that keep the snapshot.
func (p *ParentMeta) keep(ctx context.Context, s Store, t *Txn) error {
	kv, err := s.Get(ctx, SnapshotsKey(p.Volume))
	if err != nil {
		return err
	}
	all, err := DecodeSnapshots(kv)
	i := slices.IndexFunc(all.Snapshots, func(one Snapshot) bool { return one.Generation == p.Generation })
	if err != nil || i < 0 {
		return err
	}
	one := &all.Snapshots[i]
	if one.State == SnapshotRemoving {
		one.retain()
	}
	one.Cloned++
	t.If, t.Then = append(t.If, Unchanged(kv)), append(t.Then, all.put())
	return nil
}

// retain hides a snapshot that only its clones still need. The snapshot is renamed, since older builds would
// otherwise consider its name taken.
func (s *Snapshot) retain() {
	if !strings.HasSuffix(s.Name, removedName("", s.ID)) {
		s.Name = removedName(s.Name, s.ID)
	}
	s.State = SnapshotRetained
}

// ReleaseSnapshot starts the removal of a retained snapshot, unless it still has clones.
func ReleaseSnapshot(ctx context.Context, s Store, g Guard, volume, id block.VolumeID) error {
	return changeSnapshot(ctx, s, &g, volume, id, func(one *Snapshot) bool {
		if one.State == SnapshotRetained {
			one.State = SnapshotRemoving
		}
		return true
	})
}

// RaiseTrashedAncestors gives the ancestors of a clone that are in the trash at least as many replicas as the clone
// has. It reads their data, and nobody can change their settings.
func RaiseTrashedAncestors(ctx context.Context, s Store, clone VolumeMeta) error {
	for p, depth := clone.Parent, 0; p != nil && depth < MaxAncestors; depth++ {
		id := p.Volume
		err := attempt(ctx, "add replicas to a parent in the trash", func() (bool, error) {
			v, kv, err := readVolume(ctx, s, id)
			if p = v.Parent; err != nil || v.Trash == nil || v.State == Deleting || v.Replicas >= clone.Replicas {
				return err == nil, err
			}
			v.Replicas = clone.Replicas
			r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, EncodeVolume(v), 0)}})
			return r.Succeeded, err
		})
		if err != nil {
			return block.Wrap(block.KindOf(err), err,
				"the settings are stored, but a parent of %q may lack replicas: repeat the command", clone.Name)
		}
	}
	return nil
}
