package control

import (
	"encoding/json"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
)

// A gateway deletes a volume whose time in the trash is over when it finds that for the second time.
func TestDeleteExpired(t *testing.T) {
	ctx, store := t.Context(), meta.NewMem(clock.System{}).Client()
	put := func(key string, value []byte) {
		t.Helper()
		if _, err := store.Txn(ctx, meta.Txn{Then: []meta.Op{meta.Put(key, value, 0)}}); err != nil {
			t.Fatal(err)
		}
	}
	put(meta.GatewayKey("gw"), []byte(`{"v":1,"id":"gw"}`))
	for hours, name := range []string{"over", "young"} {
		v := meta.VolumeMeta{ID: block.NewUUID(), Name: name, SizeBytes: block.Size, BlockSize: 512, Replicas: 1,
			State: meta.Ready, Spans: [][]block.GroupID{{1}}, Trash: &meta.TrashMeta{Name: name, Hours: hours}}
		snapshots, _ := json.Marshal(meta.SnapshotsMeta{V: meta.Format, Volume: v.ID, Snapshots: []meta.Snapshot{
			{ID: block.NewUUID(), Name: "a", Generation: 1, SizeBytes: block.Size, State: meta.SnapshotReady}}})
		put(meta.VolumeKey(v.ID), meta.EncodeVolume(v))
		put(meta.NameKey(name), []byte(v.ID.String()))
		put(meta.SnapshotsKey(v.ID), snapshots)
	}
	s := New(Config{ID: "gw", Store: store, Catalog: NewCatalog(nil, store, nil),
		Gateway: gateway.New(gateway.Options{})})
	var expired map[block.VolumeID]bool
	for pass, want := range []int{2, 1, 1} {
		var err error
		if expired, err = s.deleteExpired(ctx, expired); err != nil {
			t.Fatal(err)
		}
		left, err := meta.ListTrash(ctx, store)
		if err != nil || len(left) != want || left[want-1].Name != "young" {
			t.Fatalf("after pass %d, the trash has %+v: %v", pass, left, err)
		}
	}
}
