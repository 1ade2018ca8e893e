package csi

import (
	"context"
	"errors"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// contentSource is the source of a new volume's content: a snapshot, a volume as it is now, or nothing.
type contentSource struct {
	volume, snapshot string // names
	volumeID         string
	bytes            int64
	blockSize        uint32
	// endsChain is true if a clone of it can have no clones of its own, and is therefore flattened.
	endsChain bool
	// gone is true if it was removed after an earlier call had made the volume. Nothing else is known then.
	gone bool
}

func originIn(v *api.Volume) contentSource {
	return contentSource{volume: v.GetName(), volumeID: v.GetId(), bytes: v.GetSizeBytes(), blockSize: v.GetBlockSize(),
		endsChain: v.GetAncestors()+1 >= meta.MaxAncestors}
}

// isOf reports whether v was created from this origin.
func (o contentSource) isOf(v *api.Volume) bool {
	if o.gone || v.Parent == "" && o.endsChain {
		return true
	}
	volume, snapshot, _ := strings.Cut(v.Parent, "@")
	return volume == o.volume && (o.snapshot == "" || snapshot == o.snapshot)
}

func (c *controllerService) originOf(ctx context.Context, source *csi.VolumeContentSource) (contentSource, error) {
	switch {
	case source == nil:
		return contentSource{}, nil
	case source.GetSnapshot() != nil:
		v, s, err := c.findSnapshot(ctx, source.GetSnapshot().SnapshotId)
		from := originIn(v)
		from.snapshot, from.bytes = s.GetName(), s.GetSizeBytes()
		return from, err
	case source.GetVolume() != nil:
		v, err := c.find(ctx, source.GetVolume().VolumeId)
		return originIn(v), err
	}
	return contentSource{}, block.Errorf(block.Invalid, "the volume_content_source names neither a snapshot nor a volume")
}

// clone creates a volume from an origin. If the origin is a volume, clone takes a temporary
// snapshot and removes it afterwards. The cluster keeps that snapshot, unlisted, for as long as the
// clone needs it. The snapshot is named after the clone, so a repeated call finds and removes the
// one that an interrupted call has left.
func (c *controllerService) clone(ctx context.Context, p volumePlan) (v *api.Volume, err error) {
	err = byID(p.from.volumeID, p.from.volume, func(volume string) (err error) {
		v, err = c.cloneOf(ctx, volume, p)
		return err
	})
	return v, err
}

func (c *controllerService) cloneOf(ctx context.Context, volume string, p volumePlan) (v *api.Volume, err error) {
	from, req := p.from, p.req
	name := volume + "@" + from.snapshot
	if from.snapshot == "" {
		name += nameFor("for-" + req.Name)
		defer func() {
			if left := c.removeSnapshot(context.WithoutCancel(ctx), name); left != nil &&
				(err == nil || errors.Is(err, block.Exists)) {
				err = block.Wrap(block.Unavailable, left, "remove the snapshot that volume %s was cloned from",
					req.Name)
			}
		}()
	}
	err = c.remote.Call(func(rpc *client.Client) (err error) {
		if from.snapshot == "" {
			_, err = rpc.Snapshots.CreateSnapshot(ctx, &api.CreateSnapshotRequest{Name: name})
			if err != nil && status.Code(err) != codes.AlreadyExists {
				return err
			}
		}
		if err := c.checkEncryption(ctx, name, p); err != nil {
			return err
		}
		v, err = rpc.Snapshots.CloneSnapshot(ctx, &api.CloneSnapshotRequest{Name: name, Volume: req.Name,
			SizeBytes: req.SizeBytes, Replicas: req.Replicas})
		return err
	})
	return v, err
}

// removeSnapshot removes the snapshot with that full name, if it exists.
func (c *controllerService) removeSnapshot(ctx context.Context, name string) error {
	err := c.remote.Call(func(rpc *client.Client) error {
		_, err := rpc.Snapshots.RemoveSnapshots(ctx,
			&api.RemoveSnapshotsRequest{Names: []string{name}})
		return err
	})
	if errors.Is(err, block.NotFound) {
		return nil
	}
	return err
}
