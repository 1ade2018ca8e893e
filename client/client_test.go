package client_test

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
)

// answering returns an interceptor that answers every call with fn.
func answering(fn func(ctx context.Context, req any) (any, error)) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, _ grpc.UnaryHandler) (any, error) {
		return fn(ctx, req)
	}
}

// hanging returns a gateway that never answers. It runs then once a call has arrived.
func hanging(t *testing.T, then func(*fakeGateway)) *fakeGateway {
	arrived := make(chan struct{})
	g := testGateway(t, answering(func(ctx context.Context, _ any) (any, error) {
		close(arrived)
		<-ctx.Done()
		return nil, ctx.Err()
	}))
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		select {
		case <-arrived:
			then(g)
		case <-t.Context().Done():
		}
	})
	return g
}

func TestErrorsKeepKindAndText(t *testing.T) {
	t.Parallel()
	kinds := []error{client.ErrInternal, client.ErrNotFound, client.ErrExists, client.ErrInvalid, client.ErrOutOfRange,
		client.ErrReadOnly, client.ErrNoSpace, client.ErrBusy, client.ErrFenced, client.ErrUnavailable,
		client.ErrCorrupt, client.ErrCanceled, client.ErrUnsupported, client.ErrDenied}
	for k := block.Internal; k <= block.Denied; k++ {
		g := testGateway(t, answering(func(context.Context, any) (any, error) { return nil, block.Errorf(k, "why") }))
		_, err := connect(t, client.Config{Gateways: []string{g.addr}}).Clone(t.Context(), "db@monday", "c")
		for i, kind := range append(kinds, client.ErrOutcomeUnknown, client.ErrUnknownMethod) {
			if errors.Is(err, kind) != (i == int(k)) || err.Error() != "why" {
				t.Errorf("kind %v, compared with %v: %v", k, kind, err)
			}
		}
	}
}

func TestUnknownMethod(t *testing.T) {
	t.Parallel()
	c := connect(t, client.Config{Gateways: []string{testGateway(t, nil).addr}})
	_, err := c.Trash.Empty(t.Context(), &api.EmptyTrashRequest{})
	if !errors.Is(err, client.ErrUnknownMethod) || !errors.Is(err, client.ErrUnsupported) ||
		errors.Is(err, client.ErrOutcomeUnknown) || status.Code(err) != codes.Unimplemented {
		t.Error(err)
	}
}

func TestChangePassesGatewaysThatCannotBeReached(t *testing.T) {
	t.Parallel()
	mute, err := net.Listen("tcp", "127.0.0.1:0") // the kernel accepts, and nobody speaks
	if err != nil {
		t.Fatal(err)
	}
	defer mute.Close()
	g := testGateway(t, nil)
	c := connect(t, client.Config{Gateways: []string{process.Addr(t), mute.Addr().String(), g.addr}})
	if _, err := c.Clone(t.Context(), "db@monday", "c"); err != nil || g.calls.Load() != 1 || c.Gateway() != g.addr {
		t.Errorf("%d calls, next at %s: %v", g.calls.Load(), c.Gateway(), err)
	}
}

func TestNoGatewayCanBeReached(t *testing.T) {
	t.Parallel()
	a, b := process.Addr(t), process.Addr(t)
	_, err := connect(t, client.Config{Gateways: []string{a, b}}).Clone(t.Context(), "db@monday", "c")
	if !errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrOutcomeUnknown) ||
		!strings.Contains(err.Error(), a+", "+b) {
		t.Error(err)
	}
}

func TestChangeThatWasSentIsNotRepeated(t *testing.T) {
	t.Parallel()
	a, b := hanging(t, (*fakeGateway).stop), testGateway(t, nil)
	c := connect(t, client.Config{Gateways: []string{a.addr, b.addr}})
	_, err := c.CloneSnapshot(t.Context(), &api.CloneSnapshotRequest{Name: "db@monday"}, grpc.WaitForReady(true))
	if !errors.Is(err, client.ErrOutcomeUnknown) || !errors.Is(err, client.ErrUnavailable) || b.calls.Load() != 0 {
		t.Fatalf("%d calls at the other gateway: %v", b.calls.Load(), err)
	}
	if c.Gateway() != b.addr {
		t.Errorf("the next call goes to the gateway that failed")
	}
}

func TestCanceledChangeHasUnknownOutcome(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	g := hanging(t, func(*fakeGateway) { cancel() })
	_, err := connect(t, client.Config{Gateways: []string{g.addr}}).Clone(ctx, "db@monday", "c")
	if !errors.Is(err, client.ErrOutcomeUnknown) || !errors.Is(err, client.ErrCanceled) ||
		!errors.Is(err, context.Canceled) || !strings.Contains(err.Error(), "may exist already") {
		t.Error(err)
	}
}

func TestReadMovesOn(t *testing.T) {
	t.Parallel()
	withoutEtcd := testGateway(t, answering(func(context.Context, any) (any, error) {
		return nil, block.Errorf(block.Unavailable, "no etcd")
	}))
	c := connect(t, client.Config{
		Gateways: []string{hanging(t, (*fakeGateway).stop).addr, withoutEtcd.addr, testGateway(t, nil).addr}})
	if _, err := c.Volume(t.Context(), "db"); err != nil || withoutEtcd.calls.Load() != 1 {
		t.Errorf("%d calls: %v", withoutEtcd.calls.Load(), err)
	}
}

func TestRestartedGatewayIsFoundAtOnce(t *testing.T) {
	t.Parallel()
	addr := process.Addr(t)
	c := connect(t, client.Config{Gateways: []string{addr}})
	for range 3 {
		for range 2 { // the first call may find the old connection
			if _, err := c.Volume(t.Context(), "db"); !errors.Is(err, client.ErrUnavailable) {
				t.Fatal(err)
			}
		}
		g := startGateway(addr, nil)
		_, err := c.Clone(t.Context(), "db@monday", "c")
		if g.stop(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestWaitForReady(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", process.Addr(t))
	if err != nil {
		t.Fatal(err)
	}
	c := connect(t, client.Config{Gateways: []string{l.Addr().String()}})
	done := make(chan error, 1)
	go func() {
		_, err := c.CloneSnapshot(t.Context(), &api.CloneSnapshotRequest{Name: "db@monday"}, grpc.WaitForReady(true))
		done <- err
	}()
	first, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	first.Close()
	l.Close()
	g := startGateway(l.Addr().String(), nil)
	defer g.stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestClosedClient(t *testing.T) {
	t.Parallel()
	c := connect(t, client.Config{Gateways: []string{testGateway(t, nil).addr}})
	c.Close()
	if _, err := c.Volume(t.Context(), "db"); !errors.Is(err, client.ErrCanceled) {
		t.Error(err)
	}
}

func TestStreamErrorsHaveKinds(t *testing.T) {
	t.Parallel()
	c := connect(t, client.Config{Gateways: []string{process.Addr(t), testGateway(t, nil).addr}})
	s, err := c.Snapshots.JoinSet(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Recv(); !errors.Is(err, client.ErrUnknownMethod) {
		t.Error(err)
	}
}

// TestOlderGatewayTakesOverAList: its answer is the whole list, whatever the token.
func TestOlderGatewayTakesOverAList(t *testing.T) {
	t.Parallel()
	paged := testGateway(t, answering(func(_ context.Context, req any) (any, error) {
		if req.(*api.ListVolumesRequest).PageToken != "" {
			return nil, block.Errorf(block.Unavailable, "no etcd")
		}
		return &api.ListVolumesResponse{Volumes: []*api.Volume{{Name: "db", Id: "1"}}, NextPageToken: "more"}, nil
	}))
	var names []string
	c := connect(t, client.Config{Gateways: []string{paged.addr, testGateway(t, nil).addr}})
	for v, err := range c.AllVolumes(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		names = append(names, v.Name)
	}
	if !slices.Equal(names, []string{"db", "web"}) {
		t.Error(names)
	}
}

// TestLongResponses: stock gRPC takes 4 MiB at most.
func TestLongResponses(t *testing.T) {
	t.Parallel()
	g := testGateway(t, answering(func(context.Context, any) (any, error) {
		v := &api.Volume{Name: strings.Repeat("v", 1000)}
		return &api.ListVolumesResponse{Volumes: slices.Repeat([]*api.Volume{v}, 10_000)}, nil
	}))
	all, err := connect(t, client.Config{Gateways: []string{g.addr}}).Admin.ListVolumes(t.Context(),
		&api.ListVolumesRequest{})
	if len(all.GetVolumes()) != 10_000 {
		t.Errorf("%d volumes, %v", len(all.GetVolumes()), err)
	}
}

// TestResponsesAddNoRows checks that line ends and tabs in a response never reach a table.
func TestResponsesAddNoRows(t *testing.T) {
	t.Parallel()
	const text, want = "a\nb\tc\x1b", "a; b c\ufffd"
	g := testGateway(t, answering(func(_ context.Context, req any) (any, error) {
		if _, list := req.(*api.ListVolumesRequest); !list {
			return nil, block.Errorf(block.Busy, text)
		}
		return &api.ListVolumesResponse{Volumes: []*api.Volume{
			{Name: "v", Waits: text, ExclusiveTo: []string{"h", text}}}}, nil
	}))
	c := connect(t, client.Config{Gateways: []string{g.addr}, Printable: true})
	all, err := c.Admin.ListVolumes(t.Context(), &api.ListVolumesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if v := all.Volumes[0]; v.Name != "v" || v.Waits != want || !slices.Equal(v.ExclusiveTo, []string{"h", want}) {
		t.Error(v)
	}
	if _, err := c.Volume(t.Context(), "v"); err == nil || err.Error() != want {
		t.Errorf("%q", err)
	}
}

func TestUnansweredCreationMayExist(t *testing.T) {
	t.Parallel()
	c := connect(t, client.Config{Gateways: []string{hanging(t, (*fakeGateway).stop).addr}})
	_, _, err := c.CreateVolume(t.Context(), &api.CreateVolumeRequest{Name: "late"})
	if !errors.Is(err, client.ErrUnavailable) || !strings.Contains(err.Error(), "`firn volume show late` tells") {
		t.Error(err)
	}
}
