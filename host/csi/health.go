package csi

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// report adds a condition to the health of a volume.
func report(h *csi.VolumeHealth, status csi.VolumeHealthErrorType, reason, message string) {
	h.HealthStatuses = append(h.HealthStatuses,
		&csi.VolumeHealth_VolumeHealthEntry{Status: status, Reason: reason, Message: message})
}

// health returns the health of all volumes, sorted by id.
func (c *controllerService) health(ctx context.Context) ([]*csi.VolumeHealth, error) {
	c.listing.Lock()
	defer c.listing.Unlock()
	var st *api.StatusResponse
	err := c.remote.Call(func(rpc *client.Client) (err error) {
		st, err = rpc.Admin.Status(ctx, &api.StatusRequest{})
		return err
	})
	switch {
	case err != nil:
		return nil, err
	case st.Partial:
		return nil, block.Errorf(block.Unavailable, "etcd does not answer gateway %s: `firn health` says more",
			st.Gateway)
	case len(st.DegradedGroupIds) < int(st.DegradedGroups):
		return nil, block.Errorf(block.Unsupported,
			"some replicas are missing, and gateway %s does not say of which volumes: upgrade it", st.Gateway)
	}
	var all []*csi.VolumeHealth
	for _, v := range st.Volumes {
		all = append(all, healthOf(v, st))
	}
	slices.SortFunc(all, func(a, b *csi.VolumeHealth) int { return strings.Compare(a.VolumeId, b.VolumeId) })
	return all, nil
}

func healthOf(v *api.Volume, st *api.StatusResponse) *csi.VolumeHealth {
	uses := func(groups []uint64) bool {
		return slices.ContainsFunc(v.Groups, func(g uint64) bool {
			_, found := slices.BinarySearch(groups, g)
			return found
		})
	}
	h := &csi.VolumeHealth{VolumeId: v.Id}
	switch {
	case uses(st.StuckGroupIds):
		report(h, csi.VolumeHealthErrorType_INACCESSIBLE, "NoMajority",
			"reads and writes wait, since too many replicas are missing: `firn health` names the nodes to bring back")
	case uses(st.DegradedGroupIds):
		report(h, csi.VolumeHealthErrorType_DEGRADED, "ReplicaMissing",
			"a replica is missing or behind: `firn health` says what to do")
	}
	if v.NearQuota() {
		report(h, csi.VolumeHealthErrorType_DEGRADED, "NearQuota",
			fmt.Sprintf("it uses %s of its quota of %s, and takes no new data beyond that: trim it, or raise the quota",
				units.FormatSize(v.OwnBytes()), units.FormatSize(v.QuotaBytes)))
	}
	return h
}

// ControllerGetVolumeHealth implements csi.ControllerServer.
func (c *controllerService) ControllerGetVolumeHealth(ctx context.Context,
	r *csi.ControllerGetVolumeHealthRequest) (*csi.ControllerGetVolumeHealthResponse, error) {
	if err := missing("volume_id", r.VolumeId); err != nil {
		return nil, err
	}
	if _, ok := dirOf(r.VolumeId); ok { // a shared folder: `firn health` checks the file servers
		return &csi.ControllerGetVolumeHealthResponse{VolumeHealth: &csi.VolumeHealth{VolumeId: r.VolumeId}}, nil
	}
	all, err := c.health(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(h *csi.VolumeHealth) bool { return h.VolumeId == r.VolumeId })
	if i < 0 {
		return nil, errNoVolume(r.VolumeId)
	}
	return &csi.ControllerGetVolumeHealthResponse{VolumeHealth: all[i]}, nil
}

// ControllerListVolumeHealth implements csi.ControllerServer. It lists only volumes that have a problem.
func (c *controllerService) ControllerListVolumeHealth(ctx context.Context,
	r *csi.ControllerListVolumeHealthRequest) (*csi.ControllerListVolumeHealthResponse, error) {
	all, err := c.health(ctx)
	if err != nil {
		return nil, err
	}
	all = slices.DeleteFunc(all, func(h *csi.VolumeHealth) bool { return len(h.HealthStatuses) == 0 })
	some, next, err := page(all, (*csi.VolumeHealth).GetVolumeId, r.StartingToken, r.MaxEntries)
	return &csi.ControllerListVolumeHealthResponse{Entries: some, NextToken: next}, err
}
