package peers

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// old answers as a gateway that does not know the call Release.
type old struct {
	api.UnimplementedAdminServer
	api.UnimplementedPeerServer
	requested string
	err       error
}

func (o *old) DetachVolume(_ context.Context, r *api.DetachVolumeRequest) (*api.DetachVolumeResponse,
	error) {
	if o.requested = "detach " + r.Name; r.Force {
		o.requested += " by force"
	}
	if !r.Forwarded {
		o.requested += ", and forwards it"
	}
	return &api.DetachVolumeResponse{Gateway: "b"}, o.err
}

func (o *old) EndSession(_ context.Context, r *api.EndSessionRequest) (*api.EndSessionResponse, error) {
	if o.requested = "end a session"; r.Session[0] == 7 && r.Incarnation == 8 {
		o.requested = "end session 7.8"
	}
	return &api.EndSessionResponse{}, o.err
}

func (o *old) HandOver(_ context.Context, r *api.HandOverRequest) (*api.HandOverResponse, error) {
	o.requested = "hand over to " + r.Gateway + " for " + r.Initiator
	return &api.HandOverResponse{}, o.err
}

// serve registers a gateway "b" that answers with register, and returns the caller "a".
func serve(t *testing.T, register func(*grpc.Server)) (*Others, block.VolumeID) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.UnaryInterceptor(api.KeepKinds))
	register(server)
	over := make(chan error, 1)
	go func() { over <- server.Serve(l) }()
	t.Cleanup(func() { server.Stop(); <-over })
	store, id := meta.NewMem(clock.System{}).Client(), block.VolumeID(block.NewUUID())
	lease, err := store.Grant(t.Context(), time.Minute)
	if err == nil {
		err = meta.RegisterGateway(t.Context(), store,
			meta.GatewayMeta{ID: "b", Incarnation: 1, Addr: l.Addr().String()}, lease)
	}
	if err == nil {
		v := meta.VolumeMeta{V: meta.Format, ID: id, Name: "v", SizeBytes: 1 << 20, BlockSize: 512, Replicas: 1,
			State: meta.Ready, Spans: [][]block.GroupID{{1}}}
		_, err = store.Txn(t.Context(),
			meta.Txn{Then: []meta.Op{meta.Put(meta.VolumeKey(id), meta.EncodeVolume(v), 0)}})
	}
	if err != nil {
		t.Fatal(err)
	}
	return &Others{Self: "a", Store: store, Creds: insecure.NewCredentials()}, id
}

var session = gateway.Session{ID: [16]byte{7}, Incarnation: 8}

// TestReleaseByAnEarlierVersion checks which of its calls a gateway gets that does not know
// Release.
func TestReleaseByAnEarlierVersion(t *testing.T) {
	o := &old{}
	others, id := serve(t, func(s *grpc.Server) {
		api.RegisterAdminServer(s, o)
		service := api.Peer_ServiceDesc
		service.Methods = slices.DeleteFunc(slices.Clone(service.Methods),
			func(m grpc.MethodDesc) bool { return m.MethodName == "Release" })
		s.RegisterService(&service, o)
	})
	for _, x := range []struct {
		r         gateway.Release
		requested string
	}{
		{gateway.Release{}, "detach v"},
		{gateway.Release{Cause: gateway.Forced}, "detach v by force"},
		{gateway.Release{Cause: gateway.Moved, Session: session}, "end session 7.8"},
		{gateway.Release{Cause: gateway.Ordered, By: "iqn.a"}, "hand over to a for iqn.a"},
	} {
		for _, y := range []struct {
			err  error
			want gateway.ReleaseResponse
			fail error
		}{
			{nil, gateway.Free, nil},
			{block.Errorf(block.Busy, "clients"), gateway.Busy, nil},
			{block.Errorf(block.NotFound, "not attached"), gateway.NotHere, nil},
			{block.Errorf(block.Denied, "a newer connection"), gateway.Free, block.Denied},
		} {
			o.err = y.err
			a, _, err := others.Release(t.Context(), "b", id, x.r)
			if o.requested != x.requested || !errors.Is(err, y.fail) || err == nil && a != y.want {
				t.Errorf("%v, answered with %v: it was asked to %q; answer %d, %v", x.r.Cause, y.err, o.requested, a,
					err)
			}
		}
	}
}

// noStorage attaches nothing, as its volume is at another gateway.
func noStorage(l loop.Loop) *gateway.Gateway {
	return gateway.New(gateway.Options{Loop: l, Storage: gateway.Storage{}})
}

// TestReleaseByThisVersion checks that answers and errors pass through the call, and that a request
// that makes no sense is refused.
func TestReleaseByThisVersion(t *testing.T) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	t.Cleanup(l.Stop)
	others, id := serve(t, func(s *grpc.Server) {
		api.RegisterPeerServer(s, API{Log: slog.New(slog.DiscardHandler), Self: "b", Gateway: noStorage(l),
			Hosts: func(block.VolumeID) []string { return []string{"host-a", "iqn.b"} }})
	})
	if hosts := others.Users(t.Context(), "b", id); !slices.Equal(hosts, []string{"host-a", "iqn.b"}) {
		t.Errorf("the volume is used by %q", hosts)
	}
	if hosts := others.Users(t.Context(), "c", id); hosts != nil {
		t.Errorf("at a gateway that is not there, the volume is used by %q", hosts)
	}
	for _, c := range []gateway.Cause{gateway.Idle, gateway.Moved, gateway.Ordered, gateway.Forced} {
		a, n, err := others.Release(t.Context(), "b", id, gateway.Release{Cause: c, Session: session})
		if a != gateway.NotHere || n != 0 || err != nil {
			t.Errorf("%v: %d, %d, %v", c, a, n, err)
		}
	}
	moved := gateway.Release{Cause: gateway.Moved}
	if _, _, err := others.Release(t.Context(), "b", id, moved); !errors.Is(err, block.Invalid) {
		t.Errorf("without a session: %v", err)
	}
	if _, _, err := others.Release(t.Context(), "c", id, gateway.Release{}); !errors.Is(err, block.Unavailable) {
		t.Errorf("a gateway that is not there: %v", err)
	}
}
