package peers

import (
	"context"
	"log/slog"

	"firn.io/firn/api"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
)

// API answers the other gateways. It implements clusterpb.PeerServer.
type API struct {
	api.UnimplementedPeerServer
	Log     *slog.Logger
	Self    string
	Gateway *gateway.Gateway
	// Reservations makes this gateway read the persistent reservations of a volume again.
	Reservations func(context.Context, block.VolumeID) error
	// Hosts names the hosts that use a volume here.
	Hosts func(block.VolumeID) []string
}

// Release implements clusterpb.PeerServer.
func (a API) Release(ctx context.Context, q *api.ReleaseRequest) (*api.ReleaseResponse, error) {
	id, err := block.ParseUUID(q.VolumeId)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "volume %q", q.VolumeId)
	}
	r := gateway.Release{By: q.By}
	switch q.Cause {
	case api.ReleaseRequest_IDLE:
	case api.ReleaseRequest_MOVED:
		r.Cause = gateway.Moved
		if r.Session, err = SessionOf(q.Session, q.Incarnation); err != nil {
			return nil, err
		}
	case api.ReleaseRequest_ORDERED:
		r.Cause = gateway.Ordered
	case api.ReleaseRequest_FORCED:
		r.Cause = gateway.Forced
	default:
		return nil, block.Errorf(block.Invalid, "unknown reason %d to release a volume", q.Cause)
	}
	answer, clients, err := a.release(ctx, id, r, q.Gateway)
	if err != nil {
		return nil, err
	}
	out := &api.ReleaseResponse{Clients: uint32(clients)}
	switch answer {
	case gateway.Free:
		out.Answer = api.ReleaseResponse_FREE
	case gateway.Busy:
		out.Answer = api.ReleaseResponse_BUSY
	}
	return out, nil
}

func (a API) release(ctx context.Context, id block.VolumeID, r gateway.Release,
	by string) (answer gateway.ReleaseResponse, clients int, err error) {
	answer, clients, err = a.Gateway.Release(ctx, id, r)
	if answer == gateway.Free {
		a.Log.Info("a volume was released, since another gateway has asked for it", "uuid", id, "gateway", by,
			"reason", r.Cause, "initiator", r.By)
	}
	return answer, clients, err
}

// SessionOf returns the session of a request.
func SessionOf(id []byte, incarnation uint64) (s gateway.Session, err error) {
	s.Incarnation = incarnation
	if copy(s.ID[:], id) != len(s.ID) || len(id) != len(s.ID) || s.ID == [16]byte{} {
		return s, block.Errorf(block.Invalid, "a session of %d bytes; it has 16, not all zero", len(id))
	}
	return s, nil
}

// HandOver implements clusterpb.PeerServer. It serves older gateways, which lack the Release call.
func (a API) HandOver(ctx context.Context, q *api.HandOverRequest) (*api.HandOverResponse, error) {
	id, err := block.ParseUUID(q.VolumeId)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "volume %q", q.VolumeId)
	}
	answer, clients, err := a.release(ctx, id, gateway.Release{Cause: gateway.Ordered, By: q.Initiator}, q.Gateway)
	if answer == gateway.Busy {
		return nil, block.Errorf(block.Busy, "the volume has %d clients at gateway %q that cannot move: disconnect them, or cut them off with `firn detach --force`, which loses what they have not yet written",
			clients, a.Self)
	}
	return &api.HandOverResponse{}, err
}

// ReservationsChanged implements clusterpb.PeerServer.
func (a API) ReservationsChanged(ctx context.Context,
	q *api.ReservationsChangedRequest) (*api.ReservationsChangedResponse, error) {
	id, err := block.ParseUUID(q.VolumeId)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "volume %q", q.VolumeId)
	}
	return &api.ReservationsChangedResponse{}, a.Reservations(ctx, id)
}

// Users implements clusterpb.PeerServer.
func (a API) Users(_ context.Context, q *api.UsersRequest) (*api.UsersResponse, error) {
	id, err := block.ParseUUID(q.VolumeId)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "volume %q", q.VolumeId)
	}
	return &api.UsersResponse{Hosts: a.Hosts(id)}, nil
}
