package control

import (
	"encoding/json"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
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

func TestRestoredEtcdPutsNothingBackIntoTheTrash(t *testing.T) {
	for name, prepare := range map[string]func(*labGateway, meta.VolumeMeta, meta.Snapshot){
		"plain": func(*labGateway, meta.VolumeMeta, meta.Snapshot) {},
		"standby": func(g *labGateway, v meta.VolumeMeta, s meta.Snapshot) {
			d, err := standbyVolume{g.Server, v.ID}.Attach(g.life)
			g.lab.ok(d, err)
			defer d.Close()
			g.lab.ok(nil, d.Save(g.life, meta.SiteMeta{Family: v.ID, Standby: true, Generation: s.Generation}))
		},
		"half reverted": func(g *labGateway, v meta.VolumeMeta, s meta.Snapshot) {
			client := g.catalog.client.For(v.ID)
			order := cluster.Revert{To: s, Keep: meta.Snapshot{ID: block.NewUUID()}, MarkOnly: true}
			g.lab.ok(loop.Await(g.life, client.Loop(),
				func(done func(cluster.Reverted, error)) { client.StartRevert(g.life, v.ID, order, done) }, nil))
		},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, func(l *lab) {
				g := l.startGateway("gw1").populate()
				v, s, err := meta.FindSnapshot(g.life, g.store, "v@s")
				l.ok(v, err)
				l.ok(nil, g.gateway.Detach(g.life, v.ID, false))
				prepare(g, v, s)
				l.ok(meta.TrashParent(g.life, g.store, "v", v.ID))
				etcd := l.mem.Backup()
				l.ok(trashAPI{Server: g.Server}.Restore(g.life, &api.RestoreRequest{Name: "v", NewName: "web"}))
				l.mem.Restore(etcd)
				l.until("the volume to leave the trash, under its old name", func() bool {
					now, err := meta.GetVolume(g.life, g.store, v.ID)
					return err == nil && now.Trash == nil && now.Name == "v"
				})
			})
		})
	}
}

// A restored etcd has a clone and its parent in the trash again, and they are deleted before the groups can object.
func TestRestoredEtcdDeletesNothingThatLeftTheTrash(t *testing.T) {
	for name, remove := range map[string]func(*labGateway, []meta.VolumeMeta){
		"empty": func(g *labGateway, _ []meta.VolumeMeta) {
			g.lab.ok(trashAPI{Server: g.Server}.Empty(g.life, &api.EmptyTrashRequest{}))
		},
		"full disk": func(g *labGateway, family []meta.VolumeMeta) {
			g.lab.ok(nil, (&spaceReclaimer{Server: g.Server}).deleteFamily(g.life, family, nil))
		},
	} {
		t.Run(name, func(t *testing.T) {
			inLab(t, func(l *lab) {
				g := l.startGateway("gw1").populate()
				var family []meta.VolumeMeta
				for _, name := range []string{"c", "v"} {
					g.write(name, 2)
					v, err := meta.FindVolume(g.life, g.store, name)
					l.ok(v, err)
					l.ok(nil, g.gateway.Detach(g.life, v.ID, false))
					v, err = meta.TrashVolume(g.life, g.store, name, v.ID)
					l.ok(v, err)
					family = append(family, v)
				}
				etcd := l.mem.Backup()
				l.ok(trashAPI{Server: g.Server}.Restore(g.life, &api.RestoreRequest{Name: "c"}))
				g.write("c", 3)
				l.ok(nil, g.gateway.Detach(g.life, family[0].ID, false))
				time.Sleep(time.Minute + time.Microsecond) // no sweep of the node is due at this instant
				l.mem.Restore(etcd)
				remove(g, family)
				time.Sleep(time.Minute)
				g.wantData("c", 3)
				l.ok(trashAPI{Server: g.Server}.Restore(g.life, &api.RestoreRequest{Name: "v"}))
				g.wantData("v@s", 1)
			})
		})
	}
}
