package backup

import (
	"context"
	"errors"
	"slices"
	"strings"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// sinceParent stands in place of the name of a base's snapshot if the base equals the parent of the volume.
const sinceParent = "its parent"

// chooseBase is like base, but also considers the backups of the volumes that this one's data came from. Whichever
// it takes, the backup is right: all data are compared, unless the cluster has a snapshot that equals the base.
func (b *volumeBackup) chooseBase(ctx context.Context, there []*api.Snapshot, damaged bool) (base *store.Manifest,
	older string, err error) {
	if err := b.askLineage(ctx); err != nil {
		return nil, "", err
	}
	origin := b.lineage.Origin
	if b.Full || b.lineage.OlderBuilds || origin == nil && len(b.lineage.Ancestors) == 0 {
		return b.base(ctx, there, damaged)
	}
	own, err := b.store.Backups(ctx, b.m.Volume)
	if err != nil {
		return nil, "", err
	}
	if origin != nil && !b.followsOrigin(own) {
		if base, err = b.nearest(ctx, origin); err != nil {
			return nil, "", err
		}
		exact := base != nil && base.Ref() == *b.m.Origin
		i := slices.IndexFunc(there,
			func(s *api.Snapshot) bool { return s.State == "ready" && s.Id == origin.SnapshotId })
		switch {
		// A standby that is a clone cannot shrink, and objects may hold anything beyond the end of their backup.
		case exact && i >= 0 && there[i].SizeBytes == base.SizeBytes && !damaged && !b.isSuspect(base):
			return base, there[i].Name, nil
		case exact, base != nil && len(own) == 0:
			return base, "", nil
		}
	}
	if len(own) > 0 {
		return b.base(ctx, there, damaged)
	}
	for i, of := range b.lineage.Ancestors {
		if base, err = b.nearest(ctx, of); base == nil && err == nil {
			continue
		}
		if err == nil && i == 0 && !b.isSuspect(base) && b.areEqual(ctx, of.SnapshotId, base.Snapshot.String()) {
			older = sinceParent
		}
		break
	}
	return base, older, err
}

// askLineage sets b.lineage, and the origin in the manifest.
func (b *volumeBackup) askLineage(ctx context.Context) (err error) {
	b.lineage, err = progress.Call(ctx, b, "asking for "+b.m.Name, b.Client.Backups.ShowLineage,
		&api.ShowLineageRequest{VolumeId: b.m.Volume.String()})
	if errors.Is(err, client.ErrUnknownMethod) {
		b.lineage, err = &api.Lineage{OlderBuilds: true}, nil
	}
	b.m.Sequence = max(b.m.Sequence, b.lineage.GetStaleSequence())
	if o := b.lineage.GetOrigin(); o != nil {
		b.m.Origin = &store.Ref{}
		err = errors.Join(b.m.Origin.Volume.UnmarshalText([]byte(o.VolumeId)),
			b.m.Origin.ID.UnmarshalText([]byte(o.BackupId)))
	}
	return err
}

// followsOrigin reports whether one of the volume's own backups was made since it was last filled.
func (b *volumeBackup) followsOrigin(own []store.Entry) bool {
	return slices.ContainsFunc(own, func(e store.Entry) bool {
		return e.Err == nil && e.Manifest.Origin != nil && *e.Manifest.Origin == *b.m.Origin
	})
}

// nearest returns the backup that is or holds a forebear, or else the newest one of its volume, or nil.
func (b *volumeBackup) nearest(ctx context.Context, of *api.Forebear) (newest *store.Manifest, err error) {
	v, err := block.ParseUUID(of.VolumeId)
	if err != nil {
		return nil, err
	}
	history, err := b.store.History(ctx, v)
	if errors.Is(err, block.Denied) { // the keys may be good for only some folders
		return nil, nil
	}
	all, _ := store.Manifests(history)
	for _, newest = range all {
		if newest.ID.String() == of.BackupId || newest.Snapshot.String() == of.SnapshotId {
			break
		}
	}
	return newest, err
}

// isSuspect reports whether the cluster knows of damage in the backups of m's volume.
func (b *volumeBackup) isSuspect(m *store.Manifest) bool {
	return len(b.known.of(func(last *api.LastBackup) bool {
		return last.VolumeId == m.Volume.String() && last.Lost != ""
	})) > 0
}

// areEqual reports whether the cluster confirms that two snapshots of one volume, given by UUID, have one content.
func (b *volumeBackup) areEqual(ctx context.Context, one, other string) (equal bool) {
	compare := func(ctx context.Context) error {
		for page, err := range b.Client.Diff(ctx, one, other) {
			equal = err == nil && len(page.Changes) == 0 && page.Older.GetSizeBytes() == page.Newer.GetSizeBytes()
			if !equal {
				return err
			}
		}
		return nil
	}
	what := "comparing the parent of " + b.m.Name + " with its backup"
	err := b.Waiting(ctx, what, compare)
	if errors.Is(err, block.Invalid) { // the older one must come first
		one, other = other, one
		err = b.Waiting(ctx, what, compare)
	}
	return equal && err == nil
}

// parentsFirst sorts volumes so that each clone follows the volume that it was made from, and can share its objects.
func parentsFirst(volumes []*api.Volume) {
	parents := map[string]string{}
	for _, v := range volumes {
		parents[v.Name], _, _ = strings.Cut(v.Parent, "@")
	}
	depth := func(v *api.Volume) (n int) {
		// The name of a parent in the trash may be taken by its own clone.
		for name := parents[v.Name]; name != "" && n < meta.MaxAncestors; name = parents[name] {
			n++
		}
		return n
	}
	slices.SortStableFunc(volumes, func(a, b *api.Volume) int { return depth(a) - depth(b) })
}
