package remote

import (
	"context"
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
)

type answering struct {
	api.UnimplementedAdminServer
	err error
}

func (a answering) SetVolume(context.Context, *api.SetVolumeRequest) (*api.Volume, error) {
	return &api.Volume{}, a.err
}

func TestChangesLeaveAnUnavailableGateway(t *testing.T) {
	var addrs []string
	for _, answer := range []error{block.Errorf(block.Unavailable, "etcd does not answer"), nil} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		server, ended := grpc.NewServer(grpc.UnaryInterceptor(api.KeepKinds)), make(chan error)
		api.RegisterAdminServer(server, answering{err: answer})
		go func() { ended <- server.Serve(l) }()
		t.Cleanup(func() { server.Stop(); <-ended })
		addrs = append(addrs, l.Addr().String())
	}
	connect := func(string) (*client.Client, error) { return client.New(client.Config{Gateways: addrs}) }
	c := Cluster{Connect: connect}.Sticky()
	for i, want := range []error{client.ErrUnavailable, nil, nil} {
		if err := c.Call(func(rpc *client.Client) error {
			_, err := rpc.Admin.SetVolume(t.Context(), &api.SetVolumeRequest{})
			return err
		}); !errors.Is(err, want) {
			t.Errorf("change %d: %v", i, err)
		}
	}
}
