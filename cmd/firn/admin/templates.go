package admin

import (
	"context"
	"errors"
	"time"

	"firn.io/firn/cluster"
	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// MakeTemplate implements clusterpb.SnapshotsServer.
func (a snapshotAPI) MakeTemplate(ctx context.Context, r *clusterpb.MakeTemplateRequest) (*clusterpb.Volume, error) {
	v, err := meta.FindVolume(ctx, a.store, r.Volume)
	if err != nil {
		return nil, err
	}
	// The client that filled the volume may still be disconnecting. Busy is ignored here: if a client stays
	// connected to another gateway, the call of a.change below reports that.
	if err := a.vacate(ctx, v); err != nil && !errors.Is(err, block.Busy) {
		return nil, err
	}
	readOnly := true
	if v, err = a.change(ctx, r.Volume, cluster.Settings{ReadOnly: &readOnly}); err != nil {
		return nil, err
	}
	_, err = a.templateSnapshot(ctx, r.Volume)
	return a.one(ctx)(v, err)
}

// If the first clones of a volume are made concurrently, one request takes the snapshot. The other requests
// poll for it, within these limits.
const (
	templateAttempts = 50
	templatePause    = 100 * time.Millisecond
)

// templateSnapshot returns the full name of a snapshot with the content of a read-only volume. It takes
// one if there is none.
func (a snapshotAPI) templateSnapshot(ctx context.Context, name string) (string, error) {
	for attempt := 1; ; attempt++ {
		v, err := meta.FindVolume(ctx, a.store, name)
		if err != nil {
			return "", err
		}
		if !v.ReadOnly {
			return "", block.Errorf(block.Invalid,
				"%s is not a snapshot, and not read-only like a template: take a snapshot with `firn snapshot create %s@NAME`, and clone that",
				v.Name, v.Name)
		}
		full := v.Name + "@" + v.TemplateName()
		if _, _, err := meta.FindSnapshot(ctx, a.store, full); !errors.Is(err, block.NotFound) {
			return full, err
		}
		_, err = a.CreateSnapshots(ctx, &clusterpb.CreateSnapshotsRequest{Names: []string{full}})
		if attempt == templateAttempts || !errors.Is(err, block.Exists) && !errors.Is(err, block.Busy) {
			return full, err
		}
		select {
		case <-time.After(templatePause):
		case <-ctx.Done():
			return "", err
		}
	}
}
