package control

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/health"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/gateway/targets"
)

// clientsQueryTimeout bounds a request to another gateway about its clients.
const clientsQueryTimeout = time.Second

// self returns what the health checks need to know about this gateway, whose frontends report n and i.
func (s *Server) self(n health.Connections, i targets.Initiators) health.Gateway {
	g := health.Gateway{ID: s.id, NBD: n, ISCSI: i}
	if s.caches != nil {
		g.CacheTrouble = s.caches.Trouble()
	}
	if c := s.expire; c != nil {
		g.SharedAuthority, g.PlainEtcd = c.GRPC.Accepts(c.NBD), c.PlainEtcd
	}
	return g
}

// gatewayReply is what one gateway answered.
type gatewayReply[T any] struct {
	gateway string
	value   T
	err     error
}

// queryOthers calls ask concurrently for all gateways but this one. limit is the timeout of each call.
func queryOthers[T any](ctx context.Context, s *Server, gateways []meta.GatewayMeta, limit time.Duration,
	ask func(context.Context, grpc.ClientConnInterface) (T, error)) []gatewayReply[T] {
	others := slices.DeleteFunc(slices.Clone(gateways), func(g meta.GatewayMeta) bool { return g.ID == s.id })
	return together(others, func(g meta.GatewayMeta) gatewayReply[T] {
		a := gatewayReply[T]{gateway: g.ID}
		a.err = peers.CallGateway(ctx, limit, s.others.Creds, g,
			func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
				a.value, err = ask(ctx, conn)
				return err
			})
		return a
	})
}

// clientsElsewhere returns the result of health.CheckGateway at the other gateways. It ignores gateways that do
// not answer, since that is not a problem of their clients.
func (s *Server) clientsElsewhere(ctx context.Context, gateways []meta.GatewayMeta) (out []*api.Problem) {
	for _, a := range queryOthers(ctx, s, gateways, clientsQueryTimeout,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*api.HealthResponse, error) {
			return api.NewAdminClient(conn).Health(ctx, &api.HealthRequest{OwnClients: true})
		}) {
		out = append(out, a.value.GetProblems()...)
	}
	return out
}
