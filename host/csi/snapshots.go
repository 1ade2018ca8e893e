package csi

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/types/known/timestamppb"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
)

// fullName returns the name by which Firn knows a snapshot.
func fullName(s *api.Snapshot) string { return s.Volume + "@" + s.Name }

// firnsNames matches the names of the snapshots that backups, schedules, reverts, templates and the driver's own
// clones take.
var firnsNames = regexp.MustCompile(
	`^(backup-[0-9a-f]{8}-|(hourly|daily|weekly|monthly)-\d{4}-|before-revert-\d|template-\d+-|for-(pvc|csi)-)`)

// isFirns reports whether Firn has taken a snapshot of that name for itself. No VolumeSnapshot gets such a name.
func isFirns(name string) bool { return firnsNames.MatchString(name) }

// snapshotID returns the id of a snapshot: the UUIDs of volume and snapshot.
func snapshotID(volume string, s *api.Snapshot) string { return volume + "@" + s.Id }

// snapshots returns the snapshots of one volume or, without a name, of all volumes. It leaves out those
// that are being removed.
func (c *controllerService) snapshots(ctx context.Context, volume string) (all []*api.Snapshot, err error) {
	if volume == "" {
		c.listing.Lock()
		defer c.listing.Unlock()
	}
	err = c.remote.Call(func(rpc *client.Client) error {
		answer, err := rpc.Snapshots.ListSnapshots(ctx,
			&api.ListSnapshotsRequest{Volume: volume})
		all = slices.DeleteFunc(answer.GetSnapshots(), func(s *api.Snapshot) bool { return s.State == "removing" })
		return err
	})
	return all, err
}

func (c *controllerService) snapshotsOf(ctx context.Context, v *api.Volume) (all []*api.Snapshot, err error) {
	err = byID(v.Id, v.Name, func(name string) (err error) {
		all, err = c.snapshots(ctx, name)
		return err
	})
	return all, err
}

func presentSnapshot(volume string, s *api.Snapshot) *csi.Snapshot {
	out := &csi.Snapshot{SnapshotId: snapshotID(volume, s), SourceVolumeId: volume, SizeBytes: s.SizeBytes,
		CreationTime: &timestamppb.Timestamp{Seconds: s.Created}, ReadyToUse: s.State == "ready"}
	if isGroup(s.Name) {
		out.GroupSnapshotId = s.Name
	}
	return out
}

// CreateSnapshot implements csi.ControllerServer.
func (c *controllerService) CreateSnapshot(ctx context.Context,
	r *csi.CreateSnapshotRequest) (*csi.CreateSnapshotResponse, error) {
	if err := missing("name", r.Name, "source_volume_id", r.SourceVolumeId); err != nil {
		return nil, err
	}
	if p := own(r.Parameters); len(p) > 0 {
		return nil, block.Errorf(block.Invalid, "unknown parameter %.80q: a VolumeSnapshotClass has none", p[0])
	}
	name := nameFor(r.Name)
	if isFirns(name) || isGroup(name) {
		name = hashedName(name)
	}
	end, err := c.begin("snapshot " + name)
	if err != nil {
		return nil, err
	}
	defer end()
	v, err := c.find(ctx, r.SourceVolumeId)
	if err != nil {
		return nil, err
	}
	all, err := c.snapshots(ctx, "")
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(all, func(s *api.Snapshot) bool { return s.Name == name }); i >= 0 {
		if all[i].Volume != v.Name {
			return nil, block.Errorf(block.Exists, "there is a snapshot %s already, of volume %s", name, all[i].Volume)
		}
		// Kubernetes keeps the first id that it gets. A snapshot that is not ready may be left over from an
		// interrupted call, and is then replaced by one with another id.
		if all[i].State == "ready" {
			return &csi.CreateSnapshotResponse{Snapshot: presentSnapshot(v.Id, all[i])}, nil
		}
	}
	var s *api.Snapshot
	err = c.remote.Call(func(rpc *client.Client) error {
		return byID(v.Id, v.Name, func(volume string) (err error) {
			s, err = rpc.Snapshots.CreateSnapshot(ctx,
				&api.CreateSnapshotRequest{Name: volume + "@" + name})
			return err
		})
	})
	if errors.Is(err, block.Exists) { // an earlier call is finishing it; the next one will find it
		err = block.Errorf(block.Unavailable, "snapshot %s@%s is still being taken", v.Name, name)
	}
	if err != nil {
		return nil, err
	}
	return &csi.CreateSnapshotResponse{Snapshot: presentSnapshot(v.Id, s)}, nil
}

// findSnapshot returns the snapshot with that id, and its volume. The error has kind NotFound if there is none.
func (c *controllerService) findSnapshot(ctx context.Context, id string) (*api.Volume, *api.Snapshot, error) {
	volume, _, _ := strings.Cut(id, "@")
	v, err := c.find(ctx, volume)
	if err != nil {
		return nil, nil, err
	}
	all, err := c.snapshotsOf(ctx, v)
	if err != nil {
		return nil, nil, err
	}
	i := slices.IndexFunc(all, func(s *api.Snapshot) bool { return snapshotID(v.Id, s) == id })
	if i < 0 {
		return nil, nil, block.Errorf(block.NotFound, "volume %s has no snapshot with the id %.80q", v.Name, id)
	}
	return v, all[i], nil
}

// DeleteSnapshot implements csi.ControllerServer.
func (c *controllerService) DeleteSnapshot(ctx context.Context,
	r *csi.DeleteSnapshotRequest) (*csi.DeleteSnapshotResponse, error) {
	done := &csi.DeleteSnapshotResponse{}
	if err := missing("snapshot_id", r.SnapshotId); err != nil {
		return nil, err
	}
	end, err := c.begin("snapshot " + r.SnapshotId)
	if err != nil {
		return nil, err
	}
	defer end()
	defer c.chains.wake()
	_, s, err := c.findSnapshot(ctx, r.SnapshotId)
	if err == nil {
		err = c.removeSnapshot(ctx, fullName(s))
	}
	if err != nil && !errors.Is(err, block.NotFound) {
		return nil, err
	}
	return done, nil
}

// ListSnapshots implements csi.ControllerServer.
func (c *controllerService) ListSnapshots(ctx context.Context,
	r *csi.ListSnapshotsRequest) (*csi.ListSnapshotsResponse, error) {
	volumes, err := c.volumes(ctx)
	if err != nil {
		return nil, err
	}
	ids := map[string]string{} // volume ids by name, without the volumes in the trash
	for _, v := range volumes {
		ids[v.Name] = v.Id
	}
	found, err := c.snapshots(ctx, "")
	if err != nil {
		return nil, err
	}
	var all []*csi.Snapshot
	for _, s := range found {
		id := ids[s.Volume]
		if id != "" && (r.SourceVolumeId == "" || r.SourceVolumeId == id) &&
			(r.SnapshotId == "" || r.SnapshotId == snapshotID(id, s)) {
			all = append(all, presentSnapshot(id, s))
		}
	}
	slices.SortFunc(all, func(a, b *csi.Snapshot) int { return strings.Compare(a.SnapshotId, b.SnapshotId) })
	all, next, err := page(all, (*csi.Snapshot).GetSnapshotId, r.StartingToken, r.MaxEntries)
	out := &csi.ListSnapshotsResponse{NextToken: next}
	for _, s := range all {
		out.Entries = append(out.Entries, &csi.ListSnapshotsResponse_Entry{Snapshot: s})
	}
	return out, err
}
