package control

import (
	"context"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/feature"
)

// ReleaseVolume implements clusterpb.AdminServer.
func (a adminAPI) ReleaseVolume(ctx context.Context, r *api.ReleaseVolumeRequest) (*api.Volume, error) {
	if err := meta.Require(ctx, a.store, feature.Release); err != nil {
		return nil, err
	}
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	if r.Host != "" && !v.Admission.HasName(r.Host) {
		return a.one(ctx)(v, nil)
	}
	// Detach first, so that the owner ends its requests in flight. If another host has replaced r.Host since
	// the check above, the detach disconnects that new host. It can simply reconnect: ReleaseHosts checks the
	// host's name again, and so does not cut it off.
	if _, err := a.DetachVolume(ctx, &api.DetachVolumeRequest{Name: r.Name, Force: true}); err != nil {
		return nil, err
	}
	if v.Admission.Left {
		a.log.Info("a volume is released after a clean detach", "volume", v.Name, "hosts", v.Admission.Names())
	} else {
		a.log.Info("all hosts of a volume are cut off, as ordered", "volume", v.Name, "hosts", v.Admission.Names())
	}
	return a.one(ctx)(meta.ReleaseHosts(ctx, a.store, v.ID, r.Host))
}

// AdmitHost implements clusterpb.AdminServer.
func (a adminAPI) AdmitHost(ctx context.Context, r *api.AdmitHostRequest) (*api.Volume, error) {
	if r.Host == "" || len(r.Host) > 255 {
		return nil, block.Errorf(block.Invalid, "a host's name has 1 to 255 bytes")
	}
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	return a.one(ctx)(meta.InviteHost(ctx, a.store, v.ID, r.Host))
}
