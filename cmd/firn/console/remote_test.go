package console

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
)

// crowded is a gateway whose list of volumes is longer than stock gRPC takes.
type crowded struct {
	api.UnimplementedAdminServer
}

func (crowded) ListVolumes(context.Context, *api.ListVolumesRequest) (*api.ListVolumesResponse, error) {
	v := &api.Volume{Name: strings.Repeat("v", 1000)}
	out := &api.ListVolumesResponse{}
	for range 10_000 {
		out.Volumes = append(out.Volumes, v)
	}
	return out, nil
}

// TestLongAnswers checks that a command takes lists of any number of volumes.
func TestLongAnswers(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	api.RegisterAdminServer(server, crowded{})
	served := make(chan error, 1)
	go func() { served <- server.Serve(l) }()
	r := &Remote{Console: &Console{}, addr: l.Addr().String(), timeout: time.Minute}
	err = r.Call(t.Context(), "", func(ctx context.Context, rpc api.AdminClient) error {
		answer, err := rpc.ListVolumes(ctx, &api.ListVolumesRequest{})
		if len(answer.GetVolumes()) != 10_000 {
			t.Errorf("%d volumes", len(answer.GetVolumes()))
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
	server.Stop()
	if err := <-served; err != nil {
		t.Error(err)
	}
}
