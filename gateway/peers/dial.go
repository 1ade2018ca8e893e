package peers

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
)

// CallTimeout limits a call to another gateway.
const CallTimeout = 5 * time.Second

// addressee is the metadata key that names the gateway a call is meant for.
const addressee = "firn-gateway"

// CallGateway calls another gateway's API. The error is Unavailable if the gateway does not answer
// within limit, and Invalid if a different gateway answers at its address.
func CallGateway(ctx context.Context, limit time.Duration, creds credentials.TransportCredentials, g meta.GatewayMeta,
	call func(context.Context, grpc.ClientConnInterface) error) error {
	ctx, conn, end, err := DialGateway(ctx, limit, creds, g)
	if err != nil {
		return err
	}
	defer end()
	return api.FromStatus(call(ctx, conn), g.Addr)
}

// DialGateway returns a connection to another gateway's API, and a context for calls on that connection. The
// context times out after limit. end cancels the context and closes the connection; it may be called more
// than once.
func DialGateway(ctx context.Context, limit time.Duration, creds credentials.TransportCredentials,
	g meta.GatewayMeta) (calls context.Context, _ grpc.ClientConnInterface, end func(), _ error) {
	conn, err := grpc.NewClient(g.Addr, grpc.WithTransportCredentials(creds), grpc.WithNoProxy(),
		api.LongAnswers())
	if err != nil {
		return nil, nil, nil, block.Wrap(block.Unavailable, err, "API of gateway %q at %s", g.ID, g.Addr)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	return metadata.AppendToOutgoingContext(ctx, addressee, g.ID), conn, func() { cancel(); conn.Close() }, nil
}

// FromGateway reports whether an incoming call says that a gateway makes it.
func FromGateway(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, addressee)) > 0
}

// Addressed is a server interceptor that refuses calls meant for a gateway other than id. Gateways
// without an advertised address are all registered on loopback, so each of them would otherwise
// answer calls meant for the others.
func Addressed(id string) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if to := metadata.ValueFromIncomingContext(ctx, addressee); len(to) > 0 && to[0] != id {
			return nil, block.Errorf(block.Invalid,
				"gateway %q is registered at an address where gateway %q answers: start it with an --api or --advertise address that other gateways can reach", to[0], id)
		}
		return handle(ctx, req)
	}
}
