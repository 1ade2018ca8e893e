package backup

import (
	"context"
	"errors"
	"slices"
	"sort"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	store "firn.io/firn/tier/backup"
)

// snapshotOf returns the name of a backup's snapshot, without that of the volume.
func snapshotOf(id store.ID) string { return meta.BackupSnapshotPrefix + id.String() }

func renamed(name string) error {
	return block.Errorf(block.Unavailable, "volume %s was renamed just now: repeat the command", name)
}

// about makes a request about the volume's snapshots. It passes the volume's UUID to ask, so that a rename changes
// nothing (O4). Where only a name will do, that must still be the volume's afterwards.
func (b *volumeBackup) about(ctx context.Context, what string,
	ask func(ctx context.Context, rpc api.SnapshotsClient, volume string) error) error {
	id := b.m.Volume.String()
	return b.Client.ByID(ctx, &api.Volume{Id: id, Name: b.m.Name}, func(volume string) (err error) {
		if b.shadowed {
			if volume, err = b.name(ctx); err != nil {
				return err
			}
		}
		err = b.Waiting(ctx, what, func(ctx context.Context) error { return ask(ctx, b.Client.Snapshots, volume) })
		if err != nil || volume == id {
			return err
		}
		now, err := b.name(ctx)
		if err == nil && now != volume {
			return renamed(volume)
		}
		return err
	})
}

// name returns what the volume is called now.
func (b *volumeBackup) name(ctx context.Context) (string, error) {
	volumes, err := listVolumes(ctx, b.Remote)
	if err != nil {
		return "", err
	}
	for _, v := range volumes {
		if v.Id == b.m.Volume.String() {
			return v.Name, nil
		}
	}
	return "", block.Errorf(block.NotFound, "volume %s was removed meanwhile", b.m.Name)
}

// list returns the snapshots of the volume.
func (b *volumeBackup) list(ctx context.Context) ([]*api.Snapshot, error) {
	var there *api.ListSnapshotsResponse
	err := b.about(ctx, "listing snapshots",
		func(ctx context.Context, rpc api.SnapshotsClient, volume string) (err error) {
			there, err = rpc.ListSnapshots(ctx, &api.ListSnapshotsRequest{Volume: volume})
			return err
		})
	return there.GetSnapshots(), err
}

// tidy removes snapshots that were taken for backups to this store and are no longer needed. It fetches a
// fresh list of snapshots, since other backups may have ended meanwhile.
func (b *volumeBackup) tidy(ctx context.Context) error {
	there, err := b.list(ctx)
	if err != nil {
		return err
	}
	var held []store.ID
	stores := map[store.ID]string{}
	for _, s := range there {
		switch id, ok := meta.BackupOf(s.Name); {
		case !ok || s.State != "ready":
		case b.m.Origin != nil && b.m.Origin.ID == id && s.Id == b.lineage.GetOrigin().GetSnapshotId():
			if err := b.tidyOrigin(ctx, id); err != nil {
				return err
			}
		default:
			held, stores[id] = append(held, id), s.Store
		}
	}
	done, silent, err := b.store.Superseded(ctx, b.m.Volume, held)
	if err != nil {
		return err
	}
	// The backups in the list "silent" are recorded as running, and should be reading their snapshots by now. Try
	// to remove those snapshots. Without force, that succeeds only if nobody is reading the snapshot, which means
	// that its backup was killed.
	left := slices.DeleteFunc(slices.Clone(held), func(id store.ID) bool {
		return slices.Contains(silent, id) && b.remove(ctx, id, false) == nil
	})
	if len(left) < len(held) {
		if done, _, err = b.store.Superseded(ctx, b.m.Volume, left); err != nil {
			return err
		}
	}
	left = slices.DeleteFunc(left, func(id store.ID) bool { return id == b.m.ID || slices.Contains(done, id) })
	begun, err := b.store.Begun(ctx, b.m.Volume, left)
	unknown := 0
	for i, here := range begun {
		switch {
		case here:
		case stores[left[i]] == b.url: // the store has lost all of that backup, so nothing can build on it
			done = append(done, left[i])
		case stores[left[i]] == "":
			unknown++
		}
	}
	for _, id := range done {
		err = errors.Join(err, b.remove(ctx, id, false))
	}
	if unknown > 0 && !b.known.older {
		b.Warnf("%s has %d %s of backups to stores that the cluster does not know: `firn backup dismiss %[1]s` frees the space",
			b.m.Name, unknown, textfmt.Plural(unknown, "snapshot"))
	}
	return err
}

// tidyOrigin removes the snapshot that equals the volume's origin, once a backup has taken its place.
func (b *volumeBackup) tidyOrigin(ctx context.Context, id store.ID) error {
	own, err := b.store.Backups(ctx, b.m.Volume)
	if err != nil || !b.followsOrigin(own) {
		return err
	}
	return b.remove(ctx, id, false)
}

// remove removes the snapshot of a backup, if it exists. force cuts off whoever reads it.
func (b *volumeBackup) remove(ctx context.Context, id store.ID, force bool) error {
	name := snapshotOf(id)
	err := b.about(ctx, "removing "+b.m.Name+"@"+name,
		func(ctx context.Context, rpc api.SnapshotsClient, volume string) error {
			_, err := rpc.RemoveSnapshots(ctx,
				&api.RemoveSnapshotsRequest{Names: []string{volume + "@" + name}, Force: force})
			return err
		})
	if errors.Is(err, block.NotFound) {
		return nil
	}
	return err
}

// snapshotSource is a snapshot that is backed up.
type snapshotSource struct {
	image.Export
	*volumeBackup
	// older and newer are names of snapshots, without that of the volume.
	older, newer string
	// page is the last response of DiffSnapshots. It begins at the offset in d.from.
	page *api.DiffSnapshotsResponse
	from int64
	// empty is a range in which the last call of Next has found no data.
	empty struct{ from, to int64 }
}

// Data implements store.Disk. It asks beyond the range, so that a hole costs the same however many ranges it covers.
func (d *snapshotSource) Data(ctx context.Context, from, to int64, each func(from, to int64)) error {
	if from >= d.empty.from {
		from = max(from, d.empty.to)
	}
	for from < to {
		begin, end, err := d.Next(ctx, from, d.m.SizeBytes)
		if err != nil {
			return err
		}
		d.empty.from, d.empty.to = from, begin
		if begin < min(end, to) {
			each(begin, end)
		}
		from = end
	}
	return nil
}

func (d *snapshotSource) diffRequest(volume string, from int64) *api.DiffSnapshotsRequest {
	if d.older == sinceParent {
		return &api.DiffSnapshotsRequest{SinceParent: true, OlderId: d.lineage.Ancestors[0].SnapshotId,
			NewerId: d.m.Snapshot.String(), From: from}
	}
	return &api.DiffSnapshotsRequest{Older: volume + "@" + d.older, Newer: volume + "@" + d.newer, From: from}
}

// Changes implements store.Disk.
func (d *snapshotSource) Changes(ctx context.Context, from, to int64, each func(from, to int64, zero bool)) error {
	if d.older == "" {
		return block.Errorf(block.NotFound, "the snapshot of the last backup is gone")
	}
	for from < to {
		if d.page == nil || from < d.from || from >= d.page.Next {
			err := d.about(ctx, "comparing "+d.older+" with "+d.newer,
				func(ctx context.Context, rpc api.SnapshotsClient, volume string) (err error) {
					d.page, err = rpc.DiffSnapshots(ctx, d.diffRequest(volume, from))
					return err
				})
			if err != nil {
				return err
			}
			if d.from = from; d.page.Next <= from {
				return block.Errorf(block.Internal, "the gateway does not say what has changed from %d on", from)
			}
		}
		all := d.page.Changes
		for _, c := range all[sort.Search(len(all), func(i int) bool { return all[i].Offset+all[i].Length > from }):] {
			if c.Offset >= to {
				break
			}
			each(c.Offset, c.Offset+c.Length, c.Zero)
		}
		from = d.page.Next
	}
	return nil
}
