package control

import (
	"context"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// Activity implements clusterpb.AdminServer.
func (a adminAPI) Activity(ctx context.Context, r *api.ActivityRequest) (*api.ActivityResponse, error) {
	return a.Server.Activity(ctx, r)
}

// Activity returns what clients do with the volumes of this gateway if r.Own is set, and otherwise of
// all gateways. It never fails: the response says what is missing.
func (s *Server) Activity(ctx context.Context, r *api.ActivityRequest) (*api.ActivityResponse, error) {
	here := &api.GatewayActivity{Gateway: s.id}
	here.All, here.Volumes = s.activity.Now()
	if r.History != nil {
		here.History = s.activity.History(*r.History)
	}
	out := &api.ActivityResponse{Gateways: []*api.GatewayActivity{here}}
	if r.Own {
		return out, nil
	}
	asking, cancel := context.WithTimeout(ctx, clientsQueryTimeout)
	gateways, err := meta.ListGateways(asking, s.store)
	cancel()
	if err != nil {
		out.Problem = "other gateways are not known: " + err.Error()
		return out, nil
	}
	for _, answer := range queryOthers(ctx, s, gateways, clientsQueryTimeout,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*api.ActivityResponse, error) {
			return api.NewAdminClient(conn).Activity(ctx,
				&api.ActivityRequest{Own: true, History: r.History})
		}) {
		if answer.err != nil {
			out.Gateways = append(out.Gateways,
				&api.GatewayActivity{Gateway: answer.gateway, Problem: answer.err.Error()})
		}
		out.Gateways = append(out.Gateways, answer.value.GetGateways()...)
	}
	return out, nil
}
