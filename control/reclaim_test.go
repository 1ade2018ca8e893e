package control

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// catalogWith returns a catalog in memory that has these volumes, and these other keys.
func catalogWith(t *testing.T, volumes []meta.VolumeMeta, puts ...meta.Op) meta.Store {
	t.Helper()
	store := meta.NewMem(clock.System{}).Client()
	for _, v := range volumes {
		v.SizeBytes, v.BlockSize, v.Replicas, v.Spans = block.Size, 512, 1, [][]block.GroupID{{1}}
		puts = append(puts, meta.Put(meta.VolumeKey(v.ID), meta.EncodeVolume(v), 0),
			meta.Put(meta.NameKey(v.Name), []byte(v.ID.String()), 0))
	}
	if _, err := store.Txn(t.Context(), meta.Txn{Then: puts}); err != nil {
		t.Fatal(err)
	}
	return store
}

// A gateway that cannot be asked keeps the volumes with snapshots in the trash, and no others.
func TestReliefPastAGatewayThatCannotBeAsked(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.ChainUnaryInterceptor(api.KeepKinds, peers.Addressed("gw")))
	ended := make(chan error)
	api.RegisterSnapshotsServer(server, api.UnimplementedSnapshotsServer{})
	go func() { ended <- server.Serve(l) }()
	defer func() { server.Stop(); <-ended }()

	volumes := []meta.VolumeMeta{volumeOf("old", "", true), volumeOf("plain", "", true)}
	volumes[1].Trash.Hours = 1
	snapshots, _ := json.Marshal(meta.SnapshotsMeta{V: meta.Format, Volume: idOf("old"), Snapshots: []meta.Snapshot{
		{ID: block.NewUUID(), Name: "a", Generation: 1, SizeBytes: block.Size, State: meta.SnapshotReady}}})
	store := catalogWith(t, volumes, meta.Put(meta.SnapshotsKey(idOf("old")), snapshots, 0),
		meta.Put(meta.GatewayKey("far"), fmt.Appendf(nil, `{"v":1,"id":"far","addr":%q}`, l.Addr()), 0))
	r := spaceReclaimer{Server: New(Config{ID: "gw", Store: store, Catalog: NewCatalog(nil, store, nil),
		Gateway: gateway.New(gateway.Options{}), Others: &peers.Others{Creds: insecure.NewCredentials()}})}
	for pass, deletes := range []bool{true, false} {
		disk := diskPressure{need: 1, trash: map[block.VolumeID]int64{idOf("old"): 1, idOf("plain"): 1}}
		if some, err := r.takeTrash(t.Context(), &disk, volumes); some != deletes || (err == nil) != deletes {
			t.Errorf("pass %d has deleted: %t, %v", pass, some, err)
		}
	}
	if left, err := meta.ListTrash(t.Context(), store); err != nil || len(left) != 1 || left[0].Name != "old" {
		t.Errorf("the trash has %+v: %v", left, err)
	}
}

func TestExpiryPassesOverAncestorsInUse(t *testing.T) {
	due := []meta.VolumeMeta{volumeOf("root", "", true), volumeOf("base", "root", true),
		volumeOf("image", "", true), volumeOf("copy", "image", true)}
	deleted := volumeOf("deleted", "copy", false)
	deleted.State = meta.Deleting
	var names []string
	for _, v := range withoutAncestors(slices.Clone(due), append(due, volumeOf("vm", "base", false), deleted)) {
		names = append(names, v.Name)
	}
	if fmt.Sprint(names) != "[image copy]" {
		t.Errorf("expiry tries %v", names)
	}
}

// A client of a volume is never given another one, which has that volume's UUID as its name (O4).
func TestOpenByUUID(t *testing.T) {
	meant, other := volumeOf("meant", "", false), volumeOf("other", "", false)
	other.Name = meant.ID.String()
	store := catalogWith(t, []meta.VolumeMeta{meant, other})
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	catalog := NewCatalog(l, store, nil)
	attached := make(chan block.VolumeID, 1)
	g := gateway.New(gateway.Options{Loop: l, Storage: gateway.Storage{Find: catalog.Storage(nil).Find,
		Attach: func(_ context.Context, id block.VolumeID) (gateway.Backend, gateway.Cache, error) {
			attached <- id
			return nil, nil, block.Errorf(block.Corrupt, "no nodes")
		}}})
	s := New(Config{ID: "gw", Store: store, Catalog: catalog, Gateway: g})
	for _, id := range []block.VolumeID{meant.ID, other.ID} {
		if _, err := s.open(t.Context(), id, gateway.Use{}); !errors.Is(err, block.Corrupt) {
			t.Fatal(err)
		}
		if got := <-attached; got != id {
			t.Errorf("%s is attached in place of %s", got, id)
		}
	}
}
