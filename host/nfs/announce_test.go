package nfs

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/remote"
)

// reportedRoles is a gateway that records the role of each report.
type reportedRoles struct {
	api.UnimplementedFilesServer
	arrived func()

	mu    sync.Mutex
	roles []string
}

func (g *reportedRoles) ReportFileServer(_ context.Context,
	r *api.ReportFileServerRequest) (*api.ReportFileServerResponse, error) {
	g.arrived()
	g.mu.Lock()
	defer g.mu.Unlock()
	g.roles = append(g.roles, r.Server.Role)
	return &api.ReportFileServerResponse{}, nil
}

// announcer returns an announcer that reaches g at the address "", and no other gateway.
func (g *reportedRoles) announcer(t *testing.T, apis ...string) *announcer {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server, ended := grpc.NewServer(), make(chan error)
	api.RegisterFilesServer(server, g)
	go func() { ended <- server.Serve(l) }()
	t.Cleanup(func() { server.Stop(); <-ended })
	connect := func(addr string) (*client.Client, error) {
		if addr != "" {
			return nil, client.ErrUnavailable
		}
		return client.New(client.Config{Gateways: []string{l.Addr().String()}})
	}
	log := slog.New(slog.DiscardHandler)
	return &announcer{log: log, proxy: newProxy(log, nil, "home", "a"), api: remote.Cluster{Connect: connect},
		apis: apis, responses: make(chan *api.ReportFileServerResponse, 1)}
}

func (g *reportedRoles) want(t *testing.T, roles ...string) {
	t.Helper()
	g.mu.Lock()
	defer g.mu.Unlock()
	if !slices.Equal(g.roles, roles) {
		t.Errorf("the gateway has heard %q, want %q", g.roles, roles)
	}
}

func TestStopDuringAReport(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	g := &reportedRoles{arrived: stop}
	a := g.announcer(t, "", "down:7400")
	if a.run(ctx); len(a.responses) != 1 {
		t.Error("the report was abandoned")
	}
	a.leave(ctx)
	g.want(t, waiting, api.FilesStopped)
}

func TestStopWhileAGatewayIsDown(t *testing.T) {
	g := &reportedRoles{arrived: func() {}}
	g.announcer(t, "down:7400", "").leave(t.Context())
	g.want(t, api.FilesStopped)
}
