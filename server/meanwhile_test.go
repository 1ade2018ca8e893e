package server

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/client"
)

// TestAnswersWhileItWaitsForEtcd checks that a gateway that waits for etcd tells NBD and iSCSI clients,
// and that the next server can use its listeners.
func TestAnswersWhileItWaitsForEtcd(t *testing.T) {
	t.Run("tcp", func(t *testing.T) { respondsWhileItWaits(t, "127.0.0.1:0", "") })
	t.Run("unix", func(t *testing.T) { respondsWhileItWaits(t, t.TempDir()+"/s", "unix:") })
}

func respondsWhileItWaits(t *testing.T, nbdAt, scheme string) {
	listenOn := func(addr string) net.Listener {
		l, err := nbd.Listen(t.Context(), addr)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l
	}
	f := &gatewayListeners{log: slog.New(slog.DiscardHandler), nbd: listenOn(scheme + nbdAt), api: listenOn("127.0.0.1:0"),
		iscsi: iscsiListener{l: listenOn("127.0.0.1:0")}, creds: insecure.NewCredentials(), page: &daemon.Page{}}
	nbdAddr := scheme + f.nbd.Addr().String()
	f.page.WaitsFor("etcd at http://nowhere:2379 does not answer")
	stop := f.serveStandIn("gw1", "http://nowhere:2379", 0, nil)

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := client.Dial(ctx, nbdAddr, client.Options{Export: "demo"}); err == nil ||
		!strings.Contains(err.Error(), "waits for etcd") {
		t.Errorf("an NBD client is told %v", err)
	}
	if _, err := iscsitest.Dial(ctx, f.iscsi.l.Addr().String(), "iqn.2026-11.io.firn.test:a",
		iscsi.NamePrefix+"demo"); err == nil || !strings.Contains(err.Error(), "0301") {
		t.Errorf("an iSCSI initiator is told %v", err)
	}
	stop()

	// The next server has the listeners to itself.
	server := nbd.NewServer(noExports{}, nbd.Options{})
	go func() { _ = server.Serve(f.nbd) }()
	defer server.Close()
	if _, err := client.Dial(ctx, nbdAddr, client.Options{Export: "demo"}); err == nil ||
		!strings.Contains(err.Error(), "no such thing") {
		t.Errorf("after the wait an NBD client is told %v", err)
	}
}

type noExports struct{}

func (noExports) err() error { return block.Errorf(block.NotFound, "no such thing") }

func (n noExports) List(context.Context) ([]nbd.Info, error) { return nil, n.err() }

func (n noExports) Info(context.Context, string) (nbd.Info, error) { return nbd.Info{}, n.err() }

func (n noExports) Open(context.Context, string) (*nbd.Export, error) { return nil, n.err() }
