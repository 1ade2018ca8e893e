package control

import (
	"cmp"
	"context"
	"errors"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// MakeTemplate implements clusterpb.SnapshotsServer.
func (a snapshotAPI) MakeTemplate(ctx context.Context, r *api.MakeTemplateRequest) (*api.Volume, error) {
	v, err := meta.FindVolume(ctx, a.store, r.Volume)
	if err != nil {
		return nil, err
	}
	// The client that filled the volume may still be disconnecting. If it stays, its gateway makes the change.
	if err := a.vacate(ctx, v); err != nil && !errors.Is(err, block.Busy) {
		return nil, err
	}
	return a.settingsAtOwner(ctx, v.ID, api.Snapshots_MakeTemplate_FullMethodName, r, func() (*api.Volume, error) {
		changed, err := a.change(ctx, v.ID, cluster.Settings{ReadOnly: new(true)})
		if err == nil {
			_, err = a.templateSnapshot(ctx, v.ID)
		}
		return a.one(ctx)(changed, err)
	})
}

// If the first clones of a volume are made concurrently, one request takes the snapshot. The other requests
// poll for it, within these limits.
const (
	templateAttempts = 50
	templatePause    = 100 * time.Millisecond
)

// templateSnapshot returns a snapshot with the content of a read-only volume, and has checked that it can be read.
// It takes one if there is none.
func (a snapshotAPI) templateSnapshot(ctx context.Context, id block.VolumeID) (one namedSnapshot, err error) {
	name, err := meta.Address(ctx, a.store, id)
	if err != nil {
		return one, err
	}
	for attempt := 1; attempt <= templateAttempts; attempt++ {
		var v meta.VolumeMeta
		if v, err = meta.FindVolume(ctx, a.store, name); err != nil {
			return one, err
		}
		if !v.ReadOnly {
			return one, block.Errorf(block.Invalid,
				"%s is not a snapshot, and not read-only like a template: take a snapshot with `firn snapshot create %s@NAME`, and clone that",
				v.Name, v.Name)
		}
		full := name + "@" + v.TemplateName()
		if one.volume, one.Snapshot, err = meta.FindSnapshot(ctx, a.store, full); err == nil {
			if err = a.readable(ctx, one.volume, one.Snapshot); !errors.Is(err, errDropped) {
				return one, err
			}
			// The template is whole, so a new snapshot can take the place of the entry that a restored etcd has.
			if err = meta.RemoveSnapshot(ctx, a.store, id, one.ID); err != nil && !errors.Is(err, block.NotFound) {
				return one, err
			}
		} else if !errors.Is(err, block.NotFound) {
			return one, err
		}
		if meta.Require(ctx, a.store, feature.FewerReplicas) != nil {
			full = v.Name + "@" + v.TemplateName() // the request may be passed on to a gateway that knows only names
		}
		_, err = a.CreateSnapshots(ctx, &api.CreateSnapshotsRequest{Names: []string{full}})
		switch {
		case err == nil:
		case !errors.Is(err, block.Exists) && !errors.Is(err, block.Busy):
			return one, err
		default:
			select {
			case <-time.After(templatePause):
			case <-ctx.Done():
				return one, err
			}
		}
	}
	return one, cmp.Or(err, block.Errorf(block.Busy, "the template's snapshot is removed again and again"))
}
