package exports

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/gateway"
	"firn.io/firn/gateway/access"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
)

func TestRenameBetweenSessionAndOpen(t *testing.T) {
	t.Parallel()
	var id block.VolumeID
	volumes := gateway.New(gateway.Options{Storage: gateway.Storage{
		Find: func(_ context.Context, name string) (block.Geometry, error) {
			id[0]++
			return block.Geometry{ID: id, Name: name}, nil
		}}})
	gate := access.New(access.Config{Gateway: volumes,
		Known: func(id block.VolumeID) (meta.VolumeMeta, bool) { return meta.VolumeMeta{ID: id}, true }})
	defer gate.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := nbd.NewServer(New(volumes, nil, gate, nil), nbd.Options{})
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) })
	defer serving.Wait()
	defer server.Close()
	_, err = client.Dial(t.Context(), l.Addr().String(),
		client.Options{Export: "v", Simple: true, Session: nbd.Session{ID: [16]byte{1}, Incarnation: 1}})
	if err == nil || !strings.Contains(err.Error(), "just changed") {
		t.Errorf("a connection is in the session of another volume: %v", err)
	}
}
