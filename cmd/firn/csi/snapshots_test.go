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

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
)

// halfTaken is the admin API of a volume whose snapshot "daily" was begun, but never finished. Its first answer to
// CreateSnapshot is that the snapshot exists.
type halfTaken struct {
	clusterpb.UnimplementedAdminServer
	clusterpb.UnimplementedSnapshotsServer
	asked atomic.Bool
}

func (*halfTaken) ShowVolume(context.Context, *clusterpb.ShowVolumeRequest) (*clusterpb.Volume, error) {
	return &clusterpb.Volume{Id: "v", Name: "db"}, nil
}

func (*halfTaken) ListSnapshots(context.Context,
	*clusterpb.ListSnapshotsRequest) (*clusterpb.ListSnapshotsResponse, error) {
	return &clusterpb.ListSnapshotsResponse{
		Snapshots: []*clusterpb.Snapshot{{Id: "leftover", Volume: "db", Name: "daily", State: "taking"}}}, nil
}

func (h *halfTaken) CreateSnapshot(context.Context, *clusterpb.CreateSnapshotRequest) (*clusterpb.Snapshot, error) {
	if !h.asked.Swap(true) {
		return nil, console.ToStatus(block.Errorf(block.Exists, "there is such a snapshot"))
	}
	return &clusterpb.Snapshot{Id: "new", Volume: "db", Name: "daily", State: "ready"}, nil
}

// TestUnfinishedSnapshot checks that Kubernetes never gets the id of a snapshot that may still be discarded.
func TestUnfinishedSnapshot(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server, cluster := grpc.NewServer(), &halfTaken{}
	clusterpb.RegisterAdminServer(server, cluster)
	clusterpb.RegisterSnapshotsServer(server, cluster)
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) })
	defer serving.Wait()
	defer server.Stop()
	_, socket := startDriver(t, l.Addr().String())
	api := csi.NewControllerClient(dial(t, socket))

	request := &csi.CreateSnapshotRequest{Name: "daily", SourceVolumeId: "v"}
	_, err = api.CreateSnapshot(t.Context(), request)
	wantCode(t, err, codes.Unavailable, "still being taken")
	got, err := api.CreateSnapshot(t.Context(), request)
	if s := got.GetSnapshot(); err != nil || s.SnapshotId != "v@new" || !s.ReadyToUse {
		t.Errorf("%v, %v; want the new snapshot", s, err)
	}
}
