package control

import (
	"context"
	"errors"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
)

// DetachVolume implements clusterpb.AdminServer (F3, F6). It first asks the owner, which knows its clients
// and can release the volume at once. If the owner does not answer and r.Force is set, the volume is taken
// from it by force. Older gateways, which lack the Release call, forward their requests to this method.
func (a adminAPI) DetachVolume(ctx context.Context,
	r *api.DetachVolumeRequest) (*api.DetachVolumeResponse, error) {
	v, err := meta.FindVolume(ctx, a.store, r.Name)
	if err != nil {
		return nil, err
	}
	owners, err := meta.ListOwners(ctx, a.store)
	if err != nil {
		return nil, err
	}
	owner, attached := owners[v.ID]
	if !attached {
		return a.detachLost(ctx, v, r.Force)
	}
	if r.Forwarded && owner.Gateway != a.id {
		return nil, block.Errorf(block.Busy, "volume %q moved to gateway %q in the meantime; try again",
			v.Name, owner.Gateway)
	}
	out := &api.DetachVolumeResponse{Gateway: owner.Gateway}
	answer, clients, err := a.release(ctx, owner.Gateway, v, r.Force)
	switch {
	case err == nil && answer == gateway.Free:
		return out, nil
	case err == nil && answer == gateway.Busy:
		return nil, block.Errorf(block.Busy,
			"volume %q has %s at gateway %q: disconnect them, or cut them off with --force, which loses what they have not yet written",
			v.Name, peers.Clients(clients), owner.Gateway)
	case err == nil:
		if now, err := meta.GetVolume(ctx, a.store, v.ID); err == nil && v.Holder != 0 && now.Holder == 0 {
			return out, nil // the owner has just released the idle volume by itself
		}
		err = block.Errorf(block.NotFound, "volume %q is not attached there", v.Name)
	case !errors.Is(err, block.Unavailable):
		return nil, err
	}
	if !r.Force {
		return nil, block.Errorf(block.Busy,
			"volume %q is attached to gateway %q, which does not answer: if that gateway is dead, the volume is free within %v; --force frees it now (%v)",
			v.Name, owner.Gateway, meta.OwnerTTL, err)
	}
	a.log.Warn("taking the volume from a gateway that does not answer, as ordered",
		"volume", v.Name, "gateway", owner.Gateway, "err", err)
	if _, err := meta.ForceOwner(ctx, a.store, v.ID, owner.Nonce); err != nil && block.KindOf(err) != block.NotFound {
		return nil, err
	}
	out.Removed = true
	return out, nil
}

// release asks the owner of a volume, which may be this gateway, to release it.
func (s *Server) release(ctx context.Context, owner string, v meta.VolumeMeta,
	force bool) (gateway.ReleaseResponse, int, error) {
	r := gateway.Release{Cause: gateway.Idle}
	if force {
		r.Cause = gateway.Forced
	}
	if owner == s.id {
		return s.gateway.Release(ctx, v.ID, r)
	}
	return s.others.Release(ctx, owner, v.ID, r)
}

// detachLost handles a volume that has no owner key. If the key expired with its gateway's lease, that gateway
// never released the volume and may still be serving it. detachLost then ends the attachment if force is set, and
// returns an error otherwise.
func (a adminAPI) detachLost(ctx context.Context, v meta.VolumeMeta,
	force bool) (*api.DetachVolumeResponse, error) {
	lost := v.CheckGivenBack()
	switch {
	case lost == nil:
		return &api.DetachVolumeResponse{}, nil
	case !force:
		return nil, lost
	}
	a.log.Warn("removing what a lost gateway has left of its attachment, as ordered",
		"volume", v.Name, "gateway", v.HolderGateway)
	_, err := meta.ForceOwner(ctx, a.store, v.ID, v.Holder)
	if errors.Is(err, block.NotFound) { // the gateway is back, or another one took the volume
		return nil, block.Errorf(block.Busy, "volume %q was attached in the meantime; try again", v.Name)
	}
	return &api.DetachVolumeResponse{Gateway: v.HolderGateway, Removed: true}, err
}

// EndSession implements clusterpb.AdminServer. It serves older gateways, which lack the Release call.
func (a adminAPI) EndSession(ctx context.Context,
	r *api.EndSessionRequest) (*api.EndSessionResponse, error) {
	id, err := block.ParseUUID(r.VolumeId)
	if err != nil {
		return nil, err
	}
	session, err := peers.SessionOf(r.Session, r.Incarnation)
	if err != nil {
		return nil, err
	}
	answer, _, err := a.gateway.Release(ctx, id, gateway.Release{Cause: gateway.Moved, Session: session})
	if answer == gateway.Busy {
		return nil, block.Errorf(block.Busy, "the volume has other clients at gateway %q", a.id)
	}
	return &api.EndSessionResponse{}, err
}
