package control

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/permit"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
)

const (
	// forwardedHeader marks a call that comes from another gateway, and is not forwarded again.
	forwardedHeader = "firn-forwarded"
	// ownerAttempts limits how often a change follows a volume that moves to another gateway meanwhile.
	ownerAttempts = 3
	// settingsTime limits a forwarded change of settings, which may wait for new groups or remove replicas.
	settingsTime = 5 * time.Minute
)

// ownerCall is the call that makes the owner of some volumes change them.
type ownerCall struct {
	volumes []block.VolumeID
	method  string // the full name of the gRPC method
	request any
	limit   time.Duration
	// passedOn is the mark in the request with which older gateways forward snapshots and flattening.
	passedOn bool
}

// atOwner makes a change that only the owner of the volumes may make (F8). It forwards the call if that is
// another gateway. Otherwise it runs here, which attaches volumes that have no owner. here may run again after
// an error of kind Busy, so it must have changed nothing by then.
func atOwner[A any](ctx context.Context, s *Server, f ownerCall, here func() (*A, error)) (out *A, err error) {
	if f.passedOn || len(metadata.ValueFromIncomingContext(ctx, forwardedHeader)) > 0 {
		return here()
	}
	owner, err := s.ownerOf(ctx, f.volumes...)
	if err != nil {
		return nil, err
	}
	for attempt := 1; ; attempt++ {
		if owner == "" || owner == s.id {
			out, err = here()
		} else {
			out, err = forwardTo(ctx, s, owner, f, here)
		}
		if !errors.Is(err, block.Busy) || attempt == ownerAttempts {
			return out, err
		}
		now, lost := s.ownerOf(ctx, f.volumes...)
		if lost != nil || now == owner || owner == "" && now == s.id {
			return out, err
		}
		owner = now
	}
}

// forwardTo sends a call to another gateway. If that one does not answer a probe, it may be dead: here then gets
// the volumes when its lease ends. Once the call is sent, it never runs here too, since it may have taken effect.
func forwardTo[A any](ctx context.Context, s *Server, owner string, f ownerCall, here func() (*A, error)) (*A, error) {
	g, err := s.registered(ctx, owner)
	if err != nil {
		return here()
	}
	calls, conn, end, err := peers.DialGateway(ctx, f.limit, s.others.Creds, g)
	if err != nil {
		return nil, err
	}
	defer end()
	silent := ownerError(g, probe(calls, conn, f.volumes[0]))
	if silent != nil && !errors.Is(silent, block.Unsupported) {
		out, err := here()
		if errors.Is(err, block.Busy) {
			err = silent
		}
		return out, err
	}
	out := new(A)
	calls = permit.Forward(calls, f.volumes)
	if err := conn.Invoke(metadata.AppendToOutgoingContext(calls, forwardedHeader, s.id), f.method, f.request,
		out); err != nil {
		return nil, ownerError(g, err)
	}
	return out, nil
}

// probe makes a call that changes nothing, and that a gateway answers from memory.
func probe(ctx context.Context, conn grpc.ClientConnInterface, id block.VolumeID) error {
	ctx, cancel := context.WithTimeout(ctx, peers.CallTimeout)
	defer cancel()
	_, err := api.NewPeerClient(conn).Users(ctx, &api.UsersRequest{VolumeId: id.String()})
	return err
}

// ownerOf returns the gateway that owns these volumes, ignoring volumes without an owner. It returns "" if
// there is no owner, or more than one.
func (s *Server) ownerOf(ctx context.Context, volumes ...block.VolumeID) (owner string, err error) {
	owners, err := meta.ListOwners(ctx, s.store)
	for _, id := range volumes {
		o, owned := owners[id]
		switch {
		case !owned:
		case owner == "":
			owner = o.Gateway
		case owner != o.Gateway:
			return "", nil
		}
	}
	return owner, err
}

// settingsAtOwner is atOwner for a call that changes one volume's settings and returns the volume.
func (s *Server) settingsAtOwner(ctx context.Context, id block.VolumeID, method string, request any,
	here func() (*api.Volume, error)) (*api.Volume, error) {
	out, err := atOwner(ctx, s,
		ownerCall{volumes: []block.VolumeID{id}, method: method, request: request, limit: settingsTime}, here)
	if err == nil {
		out.Clients = uint32(s.clientsHere()[id]) // the field counts those of the gateway that was asked
	}
	return out, err
}
