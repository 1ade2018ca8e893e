package client_test

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
)

// fakeGateway has the volumes db and web, and the snapshot db@monday. It knows no pages.
type fakeGateway struct {
	api.UnimplementedAdminServer
	api.UnimplementedSnapshotsServer
	addr   string
	server *grpc.Server
	served chan error
	calls  atomic.Int32
}

// startGateway serves at addr. intercept, if not nil, wraps each call.
func startGateway(addr string, intercept grpc.UnaryServerInterceptor) *fakeGateway {
	l, err := net.Listen("tcp", addr)
	if err != nil {
		panic(err)
	}
	g := &fakeGateway{addr: l.Addr().String(), served: make(chan error, 1)}
	g.server = grpc.NewServer(grpc.WaitForHandlers(true), grpc.ChainUnaryInterceptor(api.KeepKinds,
		func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			if g.calls.Add(1); intercept != nil {
				return intercept(ctx, req, info, handle)
			}
			return handle(ctx, req)
		}))
	api.RegisterAdminServer(g.server, g)
	api.RegisterSnapshotsServer(g.server, g)
	go func() {
		defer close(g.served)
		g.served <- g.server.Serve(l)
	}()
	return g
}

func (g *fakeGateway) stop() {
	g.server.Stop()
	<-g.served
}

func (*fakeGateway) ListVolumes(context.Context, *api.ListVolumesRequest) (*api.ListVolumesResponse, error) {
	return &api.ListVolumesResponse{Volumes: []*api.Volume{{Name: "db", Id: "1"}, {Name: "web", Id: "2"}}}, nil
}

func (*fakeGateway) ShowVolume(_ context.Context, r *api.ShowVolumeRequest) (*api.Volume, error) {
	if r.Name != "db" {
		return nil, block.Errorf(block.NotFound, "there is no volume %q", r.Name)
	}
	return &api.Volume{Name: "db", Id: "1", SizeBytes: 1 << 30}, nil
}

func (*fakeGateway) CloneSnapshot(_ context.Context, r *api.CloneSnapshotRequest) (*api.Volume, error) {
	if !strings.HasPrefix(r.Name, "db@") {
		return nil, block.Errorf(block.NotFound, "there is no snapshot %q", r.Name)
	}
	return &api.Volume{Name: r.Volume, Parent: r.Name}, nil
}

// testGateway starts a gateway on a free port, until the test ends.
func testGateway(t *testing.T, intercept grpc.UnaryServerInterceptor) *fakeGateway {
	g := startGateway("127.0.0.1:0", intercept)
	t.Cleanup(g.stop)
	return g
}

func connect(t *testing.T, cfg client.Config) *client.Client {
	t.Helper()
	c, err := client.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}
