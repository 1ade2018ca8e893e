package main

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/cluster"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/control"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
)

// typist answers a question, but only after it has called a function.
type typist struct {
	first  func()
	answer io.Reader
}

func (a *typist) Read(p []byte) (int, error) {
	if a.first != nil {
		a.first()
		a.first = nil
	}
	return a.answer.Read(p)
}

// TestVolumesAreCreatedTogether checks that `firn up` creates all its volumes before it waits for the
// first. Otherwise a thousand of them would take minutes.
func TestVolumesAreCreatedTogether(t *testing.T) {
	store := meta.NewMem(clock.System{}).Client()
	lease, err := store.Grant(t.Context(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	node := meta.NodeMeta{ID: 1, Addr: "n", Disks: []meta.DiskMeta{{ID: block.DiskID{1}, CapacityBytes: 1 << 40}}}
	if _, err := meta.RegisterNode(t.Context(), store,
		meta.Registration{Node: node, Boot: "b", Incarnation: 1}, lease); err != nil {
		t.Fatal(err)
	}
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()

	// There is no coordinator, so no volume becomes ready: the wait lasts until ctx ends.
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	watched := &creations{Store: store, left: 3, all: cancel}
	s := &served{store: watched, catalog: control.NewCatalog(l, watched,
		cluster.New(cluster.Config{Loop: l, Store: store}))}
	err = s.ensure(ctx, &console.Console{Err: io.Discard}, 1, []wanted{{"a", 1 << 20}, {"b", 1 << 20}, {"c", 1 << 20}})
	if err == nil || watched.left != 0 {
		t.Errorf("%d volumes were not created before the first wait; %v", watched.left, err)
	}
}

// creations is a store that counts successful transactions down from left, and then calls all.
type creations struct {
	meta.Store
	left int
	all  func()
}

func (c *creations) Txn(ctx context.Context, t meta.Txn) (meta.TxnResult, error) {
	r, err := c.Store.Txn(ctx, t)
	if c.left--; c.left == 0 {
		c.all()
	}
	return r, err
}

// TestRemovesWhatWasShown checks that `firn volume rm` removes only the volume that the user was
// asked about, and never another one that has taken its name in the meantime.
func TestRemovesWhatWasShown(t *testing.T) {
	store := meta.NewMem(clock.System{}).Client()
	put := func(name string, id block.VolumeID) {
		t.Helper()
		v := meta.VolumeMeta{V: meta.Format, ID: id, Name: name, SizeBytes: 1 << 30, BlockSize: 512, Replicas: 1,
			Generation: 1, Settings: 1, State: meta.Creating}
		_, err := store.Txn(t.Context(), meta.Txn{Then: []meta.Op{meta.Put(meta.NameKey(name), []byte(id.String()), 0),
			meta.Put(meta.VolumeKey(id), meta.EncodeVolume(v), 0)}})
		if err != nil {
			t.Fatal(err)
		}
	}
	put("v", block.VolumeID{1})
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	s := control.New(control.Config{ID: "g", Store: store, Catalog: control.NewCatalog(l, store, nil),
		Gateway: gateway.New(gateway.Options{Loop: l}),
		Creds:   insecure.NewCredentials()})
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer s.Serve(listener, nil, nil, func(error) {})()
	rm := func(answer string, first func()) int {
		var out bytes.Buffer
		c := &console.Console{In: &typist{first, bytes.NewReader([]byte(answer))}, Out: &out, Err: &out,
			InTerminal: true}
		code := run(context.Background(), c, os.LookupEnv,
			[]string{"volume", "rm", "v", "--api", listener.Addr().String()})
		t.Log(out.String())
		return code
	}
	swap := func() {
		if _, err := meta.RenameVolume(t.Context(), store, "v", "w"); err != nil {
			t.Fatal(err)
		}
		put("v", block.VolumeID{2})
	}
	if code := rm("v\n", swap); code != api.ExitCode(block.NotFound) {
		t.Errorf("exit %d", code)
	}
	for name, id := range map[string]block.VolumeID{"w": {1}, "v": {2}} {
		if v, err := meta.FindVolume(t.Context(), store, name); err != nil || v.ID != id {
			t.Errorf("%s: %v, %v", name, v.ID, err)
		}
	}
	if code := rm("no\n", nil); code == 0 {
		t.Error("removed after a no")
	}
	if code := rm("v\n", nil); code != 0 {
		t.Errorf("exit %d", code)
	}
	if _, err := meta.FindVolume(t.Context(), store, "v"); err == nil {
		t.Error("the volume is still there")
	}
}
