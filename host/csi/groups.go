package csi

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// groupPrefix begins the id of a group snapshot. That id is the name of each member, so a group needs no record.
const groupPrefix = "groupsnapshot-"

func isGroup(name string) bool { return strings.HasPrefix(name, groupPrefix) }

// groupID returns the id of the group snapshot that Kubernetes calls name.
func groupID(name string) string {
	if isGroup(nameFor(name)) {
		return name
	}
	return groupPrefix + hashedName(name)
}

// GroupControllerGetCapabilities implements csi.GroupControllerServer.
func (c *controllerService) GroupControllerGetCapabilities(context.Context,
	*csi.GroupControllerGetCapabilitiesRequest) (*csi.GroupControllerGetCapabilitiesResponse, error) {
	return &csi.GroupControllerGetCapabilitiesResponse{Capabilities: []*csi.GroupControllerServiceCapability{{
		Type: &csi.GroupControllerServiceCapability_Rpc{Rpc: &csi.GroupControllerServiceCapability_RPC{
			Type: csi.GroupControllerServiceCapability_RPC_CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT}}}}}, nil
}

// group returns the group snapshot with that id. It has no members if there is none.
func (c *controllerService) group(ctx context.Context, id string) (*csi.VolumeGroupSnapshot, error) {
	all, err := c.ListSnapshots(ctx, &csi.ListSnapshotsRequest{})
	var members []*csi.Snapshot
	for _, e := range all.GetEntries() {
		if e.Snapshot.GroupSnapshotId == id {
			members = append(members, e.Snapshot)
		}
	}
	return presentGroup(id, members), err
}

func presentGroup(id string, members []*csi.Snapshot) *csi.VolumeGroupSnapshot {
	g := &csi.VolumeGroupSnapshot{GroupSnapshotId: id, Snapshots: members, ReadyToUse: len(members) > 0}
	for _, s := range members {
		g.CreationTime, g.ReadyToUse = s.CreationTime, g.ReadyToUse && s.ReadyToUse
	}
	return g
}

// allAmong reports whether the key of each member of g is one of keys.
func allAmong(g *csi.VolumeGroupSnapshot, key func(*csi.Snapshot) string, keys []string) bool {
	return !slices.ContainsFunc(g.Snapshots, func(s *csi.Snapshot) bool { return !slices.Contains(keys, key(s)) })
}

// CreateVolumeGroupSnapshot implements csi.GroupControllerServer. The cluster takes all members at one instant, or
// none (S11).
func (c *controllerService) CreateVolumeGroupSnapshot(ctx context.Context,
	r *csi.CreateVolumeGroupSnapshotRequest) (*csi.CreateVolumeGroupSnapshotResponse, error) {
	id, volumes := groupID(r.Name), slices.Compact(slices.Sorted(slices.Values(r.SourceVolumeIds)))
	err := cmp.Or(missing("name", r.Name, "source_volume_ids", strings.Join(volumes, "")),
		meta.CheckSetSize(len(volumes)))
	if err != nil {
		return nil, err
	}
	if p := own(r.Parameters); len(p) > 0 {
		return nil, block.Errorf(block.Invalid, "unknown parameter %.80q: a VolumeGroupSnapshotClass has none", p[0])
	}
	end, err := c.begin("snapshot " + id)
	if err != nil {
		return nil, err
	}
	defer end()
	g, err := c.group(ctx, id)
	switch {
	case err != nil:
	case !allAmong(g, (*csi.Snapshot).GetSourceVolumeId, volumes), g.ReadyToUse && len(g.Snapshots) != len(volumes):
		err = block.Errorf(block.Exists, "there is a group snapshot %s already, of other volumes", id)
	case !g.ReadyToUse: // what an interrupted call has left is replaced, as in CreateSnapshot
		g, err = c.takeGroup(ctx, id, volumes)
	}
	if err != nil {
		return nil, err
	}
	return &csi.CreateVolumeGroupSnapshotResponse{GroupSnapshot: g}, nil
}

func (c *controllerService) takeGroup(ctx context.Context, id string, volumes []string) (*csi.VolumeGroupSnapshot,
	error) {
	req := &api.CreateSnapshotsRequest{VolumeIds: volumes}
	for _, volume := range volumes {
		v, err := c.find(ctx, volume)
		if err != nil {
			return nil, err
		}
		req.Names = append(req.Names, v.Name+"@"+id)
	}
	var members []*csi.Snapshot
	err := c.remote.Call(func(rpc *client.Client) error {
		answer, err := rpc.Snapshots.CreateSnapshots(ctx, req)
		if err == nil && len(answer.Snapshots) != len(volumes) {
			return block.Errorf(block.Internal, "the gateway took %d of %d snapshots", len(answer.Snapshots),
				len(volumes))
		}
		for i, s := range answer.GetSnapshots() {
			members = append(members, presentSnapshot(volumes[i], s))
		}
		return err
	})
	if errors.Is(err, block.Exists) { // an earlier call is finishing it; the next one will find it
		err = block.Errorf(block.Unavailable, "group snapshot %s is still being taken", id)
	}
	return presentGroup(id, members), err
}

// namedGroup is like group, but fails if the group has a member that the request does not list.
func (c *controllerService) namedGroup(ctx context.Context, id string, members []string) (*csi.VolumeGroupSnapshot,
	error) {
	if err := missing("group_snapshot_id", id); err != nil {
		return nil, err
	}
	g, err := c.group(ctx, id)
	if err == nil && len(members) > 0 && !allAmong(g, (*csi.Snapshot).GetSnapshotId, members) {
		err = block.Errorf(block.Invalid,
			"group snapshot %s has members that the request does not list: see `firn snapshot ls`", id)
	}
	if err != nil {
		return nil, err
	}
	// Lists leave out what the driver may not see, such as a volume that was renamed. Only a lookup tells that from
	// a member that is gone.
	for _, member := range members {
		if slices.ContainsFunc(g.Snapshots, func(s *csi.Snapshot) bool { return s.SnapshotId == member }) {
			continue
		}
		v, s, err := c.findSnapshot(ctx, member)
		if err != nil && !errors.Is(err, block.NotFound) {
			return nil, err
		}
		if s.GetName() == id && isGroup(id) {
			g.Snapshots = append(g.Snapshots, presentSnapshot(v.Id, s))
		}
	}
	return presentGroup(id, g.Snapshots), nil
}

// GetVolumeGroupSnapshot implements csi.GroupControllerServer.
func (c *controllerService) GetVolumeGroupSnapshot(ctx context.Context,
	r *csi.GetVolumeGroupSnapshotRequest) (*csi.GetVolumeGroupSnapshotResponse, error) {
	g, err := c.namedGroup(ctx, r.GroupSnapshotId, r.SnapshotIds)
	switch {
	case err != nil:
		return nil, err
	case len(g.Snapshots) == 0:
		return nil, block.Errorf(block.NotFound, "there is no group snapshot %.80q", r.GroupSnapshotId)
	case len(g.Snapshots) < len(r.SnapshotIds):
		return nil, block.Errorf(block.Invalid, "group snapshot %s has only %d of these %d members: take a new one",
			r.GroupSnapshotId, len(g.Snapshots), len(r.SnapshotIds))
	}
	return &csi.GetVolumeGroupSnapshotResponse{GroupSnapshot: g}, nil
}

// DeleteVolumeGroupSnapshot implements csi.GroupControllerServer.
func (c *controllerService) DeleteVolumeGroupSnapshot(ctx context.Context,
	r *csi.DeleteVolumeGroupSnapshotRequest) (*csi.DeleteVolumeGroupSnapshotResponse, error) {
	end, err := c.begin("snapshot " + r.GroupSnapshotId)
	if err != nil {
		return nil, err
	}
	defer end()
	g, err := c.namedGroup(ctx, r.GroupSnapshotId, r.SnapshotIds)
	if err != nil || len(g.Snapshots) == 0 {
		return &csi.DeleteVolumeGroupSnapshotResponse{}, err
	}
	defer c.chains.wake()
	req := &api.RemoveSnapshotsRequest{}
	for _, s := range g.Snapshots {
		req.Names = append(req.Names, s.SnapshotId)
	}
	return &csi.DeleteVolumeGroupSnapshotResponse{}, c.remote.Call(func(rpc *client.Client) error {
		_, err := rpc.Snapshots.RemoveSnapshots(ctx, req)
		return err
	})
}
