package csi

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/attach"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/textfmt"
)

// controllerService implements the service that manages volumes. It is stateless: all state is in the
// cluster. A volume's id is its UUID, which survives a rename.
type controllerService struct {
	csi.UnimplementedControllerServer
	csi.UnimplementedGroupControllerServer
	*driver
	remote remote.Cluster
	// nbd says how to read the source of a clone.
	nbd            attach.MachineOptions
	registeredOnly bool // as in Config
	// listing serializes the calls that fetch a list of all volumes or snapshots. Kubernetes makes up to 100 calls
	// at a time, and 100 such lists would take hundreds of MiB.
	listing sync.Mutex
	chains  *flattener
}

func newController(d *driver, cluster remote.Cluster) *controllerService {
	c := &controllerService{driver: d, remote: cluster}
	c.chains = newFlattener(c)
	return c
}

// ControllerGetCapabilities implements csi.ControllerServer.
func (c *controllerService) ControllerGetCapabilities(context.Context,
	*csi.ControllerGetCapabilitiesRequest) (*csi.ControllerGetCapabilitiesResponse, error) {
	out := &csi.ControllerGetCapabilitiesResponse{}
	for _, t := range []csi.ControllerServiceCapability_RPC_Type{
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME,
		csi.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME,
		csi.ControllerServiceCapability_RPC_LIST_VOLUMES,
		csi.ControllerServiceCapability_RPC_GET_CAPACITY,
		csi.ControllerServiceCapability_RPC_EXPAND_VOLUME,
		csi.ControllerServiceCapability_RPC_MODIFY_VOLUME,
		csi.ControllerServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER,
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_SNAPSHOT,
		csi.ControllerServiceCapability_RPC_LIST_SNAPSHOTS,
		csi.ControllerServiceCapability_RPC_CLONE_VOLUME,
		csi.ControllerServiceCapability_RPC_GET_VOLUME_HEALTH,
		csi.ControllerServiceCapability_RPC_LIST_VOLUME_HEALTH,
	} {
		out.Capabilities = append(out.Capabilities, &csi.ControllerServiceCapability{
			Type: &csi.ControllerServiceCapability_Rpc{Rpc: &csi.ControllerServiceCapability_RPC{Type: t}}})
	}
	return out, nil
}

// volumes returns all volumes, sorted by id.
func (c *controllerService) volumes(ctx context.Context) (all []*api.Volume, err error) {
	c.listing.Lock()
	defer c.listing.Unlock()
	err = c.remote.Call(func(rpc *client.Client) error {
		answer, err := rpc.Admin.ListVolumes(ctx, &api.ListVolumesRequest{})
		all = answer.GetVolumes()
		return err
	})
	slices.SortFunc(all, func(a, b *api.Volume) int { return strings.Compare(a.Id, b.Id) })
	return all, err
}

// show returns the volume with that name or id.
func (c *controllerService) show(ctx context.Context, name string) (v *api.Volume, err error) {
	err = c.remote.Call(func(rpc *client.Client) (err error) {
		v, err = rpc.Admin.ShowVolume(ctx, &api.ShowVolumeRequest{Name: name})
		return err
	})
	return v, err
}

// find returns the volume with that id. The error has kind NotFound if there is none.
func (c *controllerService) find(ctx context.Context, id string) (*api.Volume, error) {
	if _, ok := dirOf(id); ok {
		return nil, block.Errorf(block.Invalid,
			"%s is a folder of a shared file system, and has no snapshots, clones or settings of its own", id)
	}
	if v, err := c.show(ctx, id); err == nil && v.Id == id || err != nil && !errors.Is(err, block.NotFound) {
		return v, err
	}
	// Fall back to searching the list. Older gateways look up volumes by name only, and the lookup may also have
	// found a different volume whose name equals this id.
	all, err := c.volumes(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(v *api.Volume) bool { return v.Id == id })
	if i < 0 {
		return nil, errNoVolume(id)
	}
	return all[i], nil
}

// byID makes a call with a volume's id in place of its name, so that a rename cannot redirect it (O4). Older
// gateways know only names.
func byID(id, name string, call func(name string) error) error {
	err := call(id)
	if errors.Is(err, block.NotFound) || status.Code(err) == codes.NotFound {
		return call(name)
	}
	return err
}

func errNoVolume(id string) error {
	return block.Errorf(block.NotFound, "there is no volume with the id %.80q", id)
}

func (c *controllerService) present(v *api.Volume) *csi.Volume {
	return c.withTopology(v.Id, v.SizeBytes)
}

// withTopology returns the CSI description of a volume, including this driver's topology.
func (c *controllerService) withTopology(id string, bytes int64) *csi.Volume {
	out := &csi.Volume{VolumeId: id, CapacityBytes: bytes}
	if t := c.topology(); t != nil {
		out.AccessibleTopology = []*csi.Topology{t}
	}
	return out
}

// set changes settings of v.
func (c *controllerService) set(ctx context.Context, v *api.Volume, req *api.SetVolumeRequest) error {
	return c.remote.Call(func(rpc *client.Client) error {
		return byID(v.Id, v.Name, func(name string) error {
			req.Name = name
			_, err := rpc.Admin.SetVolume(ctx, req)
			return err
		})
	})
}

// DeleteVolume implements csi.ControllerServer. The volume stays in the trash for a day, or for as
// long as clones need it. Firn's own snapshots go there with it.
func (c *controllerService) DeleteVolume(ctx context.Context, r *csi.DeleteVolumeRequest) (*csi.DeleteVolumeResponse,
	error) {
	done := &csi.DeleteVolumeResponse{}
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	end, err := c.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	if f, ok := dirOf(r.VolumeId); ok {
		return done, c.deleteDir(ctx, f)
	}
	v, err := c.find(ctx, r.VolumeId)
	if errors.Is(err, block.NotFound) {
		return done, nil
	}
	if err != nil {
		return nil, err
	}
	snapshots, err := c.snapshotsOf(ctx, v)
	if err != nil {
		return nil, err
	}
	snapshots = slices.DeleteFunc(snapshots, func(s *api.Snapshot) bool { return isFirns(s.Name) })
	if n := len(snapshots); n > 0 {
		return nil, block.Errorf(block.Busy,
			"volume %s is kept for %d %s, such as %s: it goes once its VolumeSnapshots are deleted; `firn snapshot ls %s` also lists those that were taken by hand",
			v.Name, n, textfmt.Plural(n, "snapshot"), snapshots[0].Name, v.Name)
	}
	if err := c.chains.cancel(ctx, v.Id); err != nil {
		return nil, err
	}
	defer c.chains.wake()
	err = c.remote.Call(func(rpc *client.Client) error {
		_, err := rpc.Trash.Remove(ctx,
			&api.TrashRequest{Name: v.Name, Id: v.Id, DespiteClones: true})
		return err
	})
	if err != nil && !errors.Is(err, block.NotFound) {
		return nil, err
	}
	return done, nil
}

// ListVolumes implements csi.ControllerServer. A token is the id of the last volume that was listed.
func (c *controllerService) ListVolumes(ctx context.Context, r *csi.ListVolumesRequest) (*csi.ListVolumesResponse,
	error) {
	all, err := c.volumes(ctx)
	if err != nil {
		return nil, err
	}
	some, next, err := page(all, (*api.Volume).GetId, r.StartingToken, r.MaxEntries)
	out := &csi.ListVolumesResponse{NextToken: next}
	for _, v := range some {
		out.Entries = append(out.Entries, &csi.ListVolumesResponse_Entry{Volume: c.present(v)})
	}
	return out, err
}

// page returns the elements that follow the one whose id is token, and the token for the next page. The list must
// be sorted by id. A token then stays valid even if elements are added or removed between calls.
func page[T any](all []T, id func(T) string, token string, most int32) (some []T, next string, err error) {
	if most < 0 {
		return nil, "", block.Errorf(block.Invalid, "max_entries is %d", most)
	}
	if first, _, _ := strings.Cut(token, "@"); token != "" {
		if _, err := block.ParseUUID(first); err != nil {
			return nil, "", status.Errorf(codes.Aborted, "%.80q is no token of this list: start from the beginning",
				token)
		}
		all = slices.DeleteFunc(all, func(v T) bool { return id(v) <= token })
	}
	if most > 0 && len(all) > int(most) {
		all = all[:most]
		next = id(all[most-1])
	}
	return all, next, nil
}

// ValidateVolumeCapabilities implements csi.ControllerServer.
func (c *controllerService) ValidateVolumeCapabilities(ctx context.Context,
	r *csi.ValidateVolumeCapabilitiesRequest) (*csi.ValidateVolumeCapabilitiesResponse, error) {
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	bad := checkUses(r.VolumeCapabilities)
	if len(r.VolumeCapabilities) == 0 {
		return nil, bad
	}
	if _, ok := dirOf(r.VolumeId); ok {
		bad = checkShared(r.VolumeCapabilities...)
	} else if _, err := c.find(ctx, r.VolumeId); err != nil {
		return nil, err
	}
	if bad != nil {
		return &csi.ValidateVolumeCapabilitiesResponse{Message: bad.Error()}, nil
	}
	return &csi.ValidateVolumeCapabilitiesResponse{Confirmed: &csi.ValidateVolumeCapabilitiesResponse_Confirmed{
		VolumeContext: r.VolumeContext, VolumeCapabilities: r.VolumeCapabilities, Parameters: r.Parameters}}, nil
}

// GetCapacity implements csi.ControllerServer. Volumes are thin-provisioned, so the sum of their sizes may exceed
// the reported capacity.
func (c *controllerService) GetCapacity(ctx context.Context, r *csi.GetCapacityRequest) (*csi.GetCapacityResponse,
	error) {
	if t := r.AccessibleTopology; len(t.GetSegments()) > 0 && !c.isIn(t) {
		return &csi.GetCapacityResponse{}, nil
	}
	if name, ok := r.Parameters[sharedKey]; ok {
		return c.sharedCapacity(ctx, name)
	}
	req, err := creation("capacity", unitBytes, r.Parameters)
	if err != nil {
		return nil, err
	}
	var nodes []*api.Node
	err = c.remote.Call(func(rpc *client.Client) error {
		answer, err := rpc.Admin.ListNodes(ctx, &api.ListNodesRequest{})
		nodes = answer.GetNodes()
		return err
	})
	if err != nil {
		return nil, err
	}
	replicas := int(req.Replicas)
	if replicas == 0 && len(nodes) >= 3 {
		replicas = 3
	}
	free, known := api.FreeForData(nodes, max(replicas, 1))
	if !known {
		return nil, block.Errorf(block.Unavailable, "a node does not say how much room it has: `firn status` names it")
	}
	return &csi.GetCapacityResponse{AvailableCapacity: free}, nil
}

// ControllerExpandVolume implements csi.ControllerServer.
func (c *controllerService) ControllerExpandVolume(ctx context.Context,
	r *csi.ControllerExpandVolumeRequest) (*csi.ControllerExpandVolumeResponse, error) {
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	if r.CapacityRange == nil {
		return nil, block.Errorf(block.Invalid, "the request has no capacity_range")
	}
	if _, ok := dirOf(r.VolumeId); ok { // its size is not enforced
		return &csi.ControllerExpandVolumeResponse{CapacityBytes: r.CapacityRange.RequiredBytes}, nil
	}
	end, err := c.begin("volume " + r.VolumeId)
	if err != nil {
		return nil, err
	}
	defer end()
	v, err := c.find(ctx, r.VolumeId)
	if err != nil {
		return nil, err
	}
	size, err := sizeFor(r.CapacityRange, v.SizeBytes)
	if err != nil {
		return nil, err
	}
	if size > v.SizeBytes {
		err = c.resize(ctx, v, size)
	}
	return &csi.ControllerExpandVolumeResponse{CapacityBytes: size, NodeExpansionRequired: true}, err
}

// resize grows a volume. It sends the request to the gateway that owns the volume, since no other gateway can
// change its size.
func (c *controllerService) resize(ctx context.Context, v *api.Volume, size int64) error {
	owner := ""
	if v.AttachedTo != "" {
		err := c.remote.Call(func(rpc *client.Client) error {
			s, err := rpc.Admin.Status(ctx, &api.StatusRequest{})
			for _, g := range s.GetGateways() {
				if g.Id == v.AttachedTo && g.Id != s.Gateway {
					owner = g.ApiAddr
				}
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return c.remote.CallAt(owner, func(rpc *client.Client) error {
		return byID(v.Id, v.Name, func(name string) error {
			_, err := rpc.Admin.ResizeVolume(ctx, &api.ResizeVolumeRequest{Name: name, SizeBytes: size})
			return err
		})
	})
}

// ControllerModifyVolume implements csi.ControllerServer. The parameters of a VolumeAttributesClass are
// settings of `firn volume set`, except for the schedule.
func (c *controllerService) ControllerModifyVolume(ctx context.Context,
	r *csi.ControllerModifyVolumeRequest) (*csi.ControllerModifyVolumeResponse, error) {
	done := &csi.ControllerModifyVolumeResponse{}
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	v, err := c.find(ctx, r.VolumeId)
	if err != nil {
		return nil, err
	}
	req := &api.SetVolumeRequest{}
	given := own(r.MutableParameters)
	for _, setting := range given {
		if err := settings.Apply(req, setting); err != nil {
			return nil, err
		}
	}
	if len(given) == 0 {
		return done, nil
	}
	return done, c.set(ctx, v, req)
}
