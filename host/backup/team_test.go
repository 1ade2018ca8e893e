package backup

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/image"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	store "firn.io/firn/tier/backup"
)

// teamCluster lists no backups, and has room for one snapshot.
type teamCluster struct {
	api.AdminClient
	api.BackupsClient
	api.SnapshotsClient
	notShown  error
	snapshots []*api.Snapshot
}

func (c *teamCluster) remote() image.Remote {
	return image.Remote{Client: &client.Client{Admin: c, Backups: c, Snapshots: c}, Reporter: progress.Discard}
}

func (c *teamCluster) Status(context.Context, *api.StatusRequest, ...grpc.CallOption) (*api.StatusResponse, error) {
	return &api.StatusResponse{ClusterId: block.ClusterID{}.String()}, nil
}

func (c *teamCluster) ShowVolume(_ context.Context, r *api.ShowVolumeRequest,
	_ ...grpc.CallOption) (*api.Volume, error) {
	return &api.Volume{Id: r.Name}, c.notShown
}

func (c *teamCluster) ListBackups(context.Context, *api.ListBackupsRequest,
	...grpc.CallOption) (*api.ListBackupsResponse, error) {
	return &api.ListBackupsResponse{}, nil
}

func (c *teamCluster) ListSnapshots(context.Context, *api.ListSnapshotsRequest,
	...grpc.CallOption) (*api.ListSnapshotsResponse, error) {
	return &api.ListSnapshotsResponse{Snapshots: c.snapshots}, nil
}

func (c *teamCluster) RemoveSnapshots(context.Context, *api.RemoveSnapshotsRequest,
	...grpc.CallOption) (*api.ListSnapshotsResponse, error) {
	c.snapshots = nil
	return &api.ListSnapshotsResponse{}, nil
}

func (c *teamCluster) CreateSnapshot(context.Context, *api.CreateSnapshotRequest,
	...grpc.CallOption) (*api.Snapshot, error) {
	if len(c.snapshots) > 0 {
		return nil, block.Errorf(block.NoSpace, "the quota is used up")
	}
	return &api.Snapshot{}, nil
}

func TestHiddenVolumeIsNotDeleted(t *testing.T) {
	for kind, want := range map[block.Kind]bool{block.NotFound: true, block.Denied: false, block.Unavailable: false} {
		c := &teamCluster{notShown: block.Errorf(kind, "not shown")}
		if got := unknown(t.Context(), c.remote(), []store.Entry{{Manifest: &store.Manifest{}}}); got != want {
			t.Errorf("after %v, unknown is %v", kind, got)
		}
	}
}

func TestKilledBackupGivesItsRoomToTheNext(t *testing.T) {
	now, killed, m := time.Now(), store.ID{1}, &store.Manifest{ID: store.ID{2}, Volume: block.VolumeID{3}}
	s, err := store.Open("file://"+t.TempDir(), func() time.Time { return now })
	if err == nil {
		err = s.Begin(t.Context(), m.Volume, killed, nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	c := &teamCluster{snapshots: []*api.Snapshot{{Name: snapshotOf(killed), State: "ready"}}}
	b := &volumeBackup{backupSession: &backupSession{Remote: c.remote(), store: s}, m: m}
	if _, err := b.take(t.Context()); !errors.Is(err, block.NoSpace) {
		t.Errorf("while the other backup may run: %v", err)
	}
	now = now.Add(2 * time.Hour)
	if _, err := b.take(t.Context()); err != nil {
		t.Error(err)
	}
}
