package nfs

import (
	"bytes"
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"firn.io/firn/host/overlay"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/nbd/attach"
	"firn.io/firn/nbd/backend"
	nbdserver "firn.io/firn/nbd/server"
)

// TestOverlay writes over a snapshot that only the second gateway offers. The snapshot must not change.
func TestOverlay(t *testing.T) {
	data := bytes.Repeat([]byte("s"), 4*block.Size)
	addr := listen(t, func(ctx context.Context, l net.Listener) {
		serveEach(ctx, l, quiet, 10, func(conn net.Conn) {
			nbdserver.HandleContext(ctx, conn,
				[]*nbdserver.Export{{Name: "id", Backend: backend.NewMemoryBackend(data)}},
				&nbdserver.Options{ReadOnly: true})
		})
	})
	all := &snapshotOpener{cfg: attach.Config{Gateways: []string{accepttest.Refusing(t), addr}}, openTime: time.Minute}
	r := &snapshotReader{gateways: all, id: "id"}
	o := must(overlay.New(int64(len(data)), func(p []byte, off int64) error { return r.read(t.Context(), p, off) }))
	defer o.Close()
	want := bytes.Clone(data)
	for i, off := range []int64{2 * block.Size, 0, 2 * block.Size} {
		p := bytes.Repeat([]byte{byte(i)}, block.Size)
		must(o.WriteAt(p, off))
		copy(want[off:], p)
	}
	got := make([]byte, len(data))
	if must(o.ReadAt(got, 0)); !bytes.Equal(got, want) || bytes.Count(data, []byte("s")) != len(data) {
		t.Error("wrong data, in the overlay or below")
	}
	if _, err := o.WriteAt(got, 512); !errors.Is(err, block.Invalid) {
		t.Errorf("beyond the end: %v", err)
	}
	if err := (&snapshotReader{gateways: all, id: "removed"}).read(t.Context(), got, 0); err == nil ||
		all.failure != nil {
		t.Errorf("a removed snapshot: %v; the others: %v", err, all.failure)
	}
	r.hangUp()
}

// TestReadsGiveUp: reads of snapshots that no gateway opens must not keep threads of the NFS server.
func TestReadsGiveUp(t *testing.T) {
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	all := &snapshotOpener{cfg: attach.Config{Gateways: []string{silent.Addr().String()}}, openTime: time.Millisecond}
	for _, id := range []string{"a", "b"} {
		if err := (&snapshotReader{gateways: all, id: id}).read(t.Context(), nil, 0); !errors.Is(err,
			block.Unavailable) {
			t.Errorf("%s: %v", id, err)
		}
	}
}
