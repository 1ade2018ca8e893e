// Package peers lets the gateways of a cluster release volumes to each other.
//
// They do so with one call, Release. Gateways of earlier versions have three calls instead, depending on the
// cause of the release: DetachVolume, EndSession and HandOver. This package translates in both directions.
package peers

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// drainTime is how long a gateway may take to drain the in-flight requests of initiators. It is added to
// role.CallTimeout.
const drainTime = 5 * time.Second

// usersTime is the timeout of Users, whose answer only adds detail to a message.
const usersTime = time.Second

// Others calls the other gateways.
type Others struct {
	// Self is this gateway's id.
	Self  string
	Store meta.Store
	Creds credentials.TransportCredentials
}

// Release asks a gateway to release a volume. The error has kind Unavailable if that gateway does not answer,
// and kind Denied if the client that has moved has a newer connection to that gateway.
func (o *Others) Release(ctx context.Context, id string, volume block.VolumeID,
	r gateway.Release) (a gateway.ReleaseResponse, clients int, err error) {
	err = o.call(ctx, id, limit(r), func(ctx context.Context, conn grpc.ClientConnInterface) error {
		got, err := api.NewPeerClient(conn).Release(ctx, &api.ReleaseRequest{
			VolumeId: volume.String(), Cause: causes[r.Cause], Session: r.Session.ID[:],
			Incarnation: r.Session.Incarnation, Gateway: o.Self, By: r.By})
		if err == nil {
			a, clients = responseOf(got.Answer), int(got.Clients)
		}
		return err
	})
	if errors.Is(err, block.Unsupported) {
		return o.releaseOld(ctx, id, volume, r)
	}
	return a, clients, err
}

// limit returns how long a gateway may take to answer.
func limit(r gateway.Release) time.Duration {
	if r.Cause == gateway.Ordered {
		return CallTimeout + drainTime
	}
	return CallTimeout
}

var causes = map[gateway.Cause]api.ReleaseRequest_Cause{
	gateway.Idle:    api.ReleaseRequest_IDLE,
	gateway.Moved:   api.ReleaseRequest_MOVED,
	gateway.Ordered: api.ReleaseRequest_ORDERED,
	gateway.Forced:  api.ReleaseRequest_FORCED,
}

func responseOf(a api.ReleaseResponse_Answer) gateway.ReleaseResponse {
	switch a {
	case api.ReleaseResponse_FREE:
		return gateway.Free
	case api.ReleaseResponse_BUSY:
		return gateway.Busy
	}
	return gateway.NotHere
}

// releaseOld is like Release, for an older gateway that lacks that call. It does not return the number of clients.
func (o *Others) releaseOld(ctx context.Context, id string, volume block.VolumeID,
	r gateway.Release) (gateway.ReleaseResponse, int, error) {
	a := gateway.Free
	err := o.call(ctx, id, limit(r), func(ctx context.Context, conn grpc.ClientConnInterface) error {
		switch r.Cause {
		case gateway.Moved:
			_, err := api.NewAdminClient(conn).EndSession(ctx, &api.EndSessionRequest{
				VolumeId: volume.String(), Session: r.Session.ID[:], Incarnation: r.Session.Incarnation})
			return err
		case gateway.Ordered:
			_, err := api.NewPeerClient(conn).HandOver(ctx, &api.HandOverRequest{
				VolumeId: volume.String(), Gateway: o.Self, Initiator: r.By})
			return err
		}
		v, err := meta.GetVolume(ctx, o.Store, volume)
		if err != nil {
			return err
		}
		got, err := api.NewAdminClient(conn).DetachVolume(ctx, &api.DetachVolumeRequest{
			Name: v.Name, Force: r.Cause == gateway.Forced, Forwarded: true})
		if err == nil && got.Gateway == "" {
			a = gateway.NotHere
		}
		return err
	})
	switch {
	case errors.Is(err, block.Busy):
		return gateway.Busy, 0, nil
	case errors.Is(err, block.NotFound):
		return gateway.NotHere, 0, nil
	}
	return a, 0, err
}

// ReservationsChanged makes the owner of a volume read its persistent reservations again.
func (o *Others) ReservationsChanged(ctx context.Context, id string, volume block.VolumeID) error {
	return o.call(ctx, id, CallTimeout, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		_, err := api.NewPeerClient(conn).ReservationsChanged(ctx,
			&api.ReservationsChangedRequest{VolumeId: volume.String()})
		return err
	})
}

// Users returns the names of the hosts that use a volume at another gateway, or nil if that gateway
// does not answer.
func (o *Others) Users(ctx context.Context, id string, volume block.VolumeID) (hosts []string) {
	_ = o.call(ctx, id, usersTime, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		got, err := api.NewPeerClient(conn).Users(ctx, &api.UsersRequest{VolumeId: volume.String()})
		hosts = got.GetHosts()
		return err
	})
	return hosts
}

// Sessions returns the iSCSI sessions of another gateway.
func (o *Others) Sessions(ctx context.Context, g meta.GatewayMeta) (all []*api.ISCSISession, err error) {
	err = CallGateway(ctx, CallTimeout, o.Creds, g, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		got, err := api.NewISCSIAdminClient(conn).ListSessions(ctx, &api.ListSessionsRequest{Forwarded: true})
		all = got.GetSessions()
		return err
	})
	return all, err
}

// call calls a gateway. The error has kind Unavailable if the gateway does not answer.
func (o *Others) call(ctx context.Context, id string, limit time.Duration,
	ask func(context.Context, grpc.ClientConnInterface) error) error {
	all, err := meta.ListGateways(ctx, o.Store)
	if err != nil {
		return err
	}
	for _, g := range all {
		if g.ID != id {
			continue
		}
		err = CallGateway(ctx, limit, o.Creds, g, ask)
		if errors.Is(err, block.Unavailable) && !errors.Is(err, api.ErrNoTLS) {
			return block.Errorf(block.Unavailable, "no answer from %s", g.Addr)
		}
		return err
	}
	return block.Errorf(block.Unavailable, "gateway %q is not registered", id)
}

// Clients describes n clients of a volume for a message. n is 0 if the owner runs an earlier version, which
// does not report the number of clients.
func Clients(n int) string {
	if n == 0 {
		return "clients"
	}
	return fmt.Sprintf("%d %s", n, textfmt.Plural(n, "client"))
}
