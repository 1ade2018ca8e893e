package csi

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// halfTaken is the admin API of a volume whose snapshot "daily" was begun, but never finished. Its first answer to
// CreateSnapshot is that the snapshot exists.
type halfTaken struct {
	api.UnimplementedAdminServer
	api.UnimplementedSnapshotsServer
	requested atomic.Bool
}

func (*halfTaken) ShowVolume(context.Context, *api.ShowVolumeRequest) (*api.Volume, error) {
	return &api.Volume{Id: "v", Name: "db"}, nil
}

func (*halfTaken) ListSnapshots(context.Context,
	*api.ListSnapshotsRequest) (*api.ListSnapshotsResponse, error) {
	return &api.ListSnapshotsResponse{
		Snapshots: []*api.Snapshot{{Id: "leftover", Volume: "db", Name: "daily", State: "taking"}}}, nil
}

func (h *halfTaken) CreateSnapshot(context.Context, *api.CreateSnapshotRequest) (*api.Snapshot, error) {
	if !h.requested.Swap(true) {
		return nil, api.ToStatus(block.Errorf(block.Exists, "there is such a snapshot"))
	}
	return &api.Snapshot{Id: "new", Volume: "db", Name: "daily", State: "ready"}, nil
}

// TestUnfinishedSnapshot checks that Kubernetes never gets the id of a snapshot that may still be discarded.
func TestUnfinishedSnapshot(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server, cluster := grpc.NewServer(), &halfTaken{}
	api.RegisterAdminServer(server, cluster)
	api.RegisterSnapshotsServer(server, cluster)
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) })
	defer serving.Wait()
	defer server.Stop()
	_, socket := startDriver(t, l.Addr().String())
	rpc := csi.NewControllerClient(dial(t, socket))

	request := &csi.CreateSnapshotRequest{Name: "daily", SourceVolumeId: "v"}
	_, err = rpc.CreateSnapshot(t.Context(), request)
	wantCode(t, err, codes.Unavailable, "still being taken")
	got, err := rpc.CreateSnapshot(t.Context(), request)
	if s := got.GetSnapshot(); err != nil || s.SnapshotId != "v@new" || !s.ReadyToUse {
		t.Errorf("%v, %v; want the new snapshot", s, err)
	}
}
