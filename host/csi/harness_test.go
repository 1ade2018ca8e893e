package csi

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"firn.io/firn/client"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/certs"
)

// startDriver starts a driver with both roles, and returns its socket. It uses the cluster at api, and
// no devices.
func startDriver(t *testing.T, api string) (d *driver, socket string) {
	t.Helper()
	return startDriverWith(t, api, &certs.Mutual{})
}

func startDriverWith(t *testing.T, api string, tls *certs.Mutual) (d *driver, socket string) {
	t.Helper()
	d = &driver{log: slog.New(slog.DiscardHandler), name: "csi.firn.io", zone: "a", version: "test",
		busy: map[string]bool{}}
	connect := func(addr string) (*client.Client, error) {
		addr = cmp.Or(addr, api)
		creds, err := tls.Creds("--api", addr)
		if err != nil {
			return nil, err
		}
		return client.New(client.Config{Gateways: []string{addr}, Credentials: creds})
	}
	d.controller = newController(d, remote.Cluster{API: api, TLS: tls, Connect: connect})
	stop := d.controller.chains.start()
	t.Cleanup(func() { stop(context.Background()) })
	d.node = &nodeService{driver: d, host: newFakeHost(func(id string) (int64, error) {
		v, err := d.controller.find(t.Context(), id)
		return v.GetSizeBytes(), err
	})}
	self, err := newRegistration(d.controller.remote, Config{}, d.log)
	must(t, err)
	d.node.self = self
	dir, err := os.MkdirTemp("", "csi") // a socket's path has at most 107 bytes
	if err != nil {
		t.Fatal(err)
	}
	socket = filepath.Join(dir, "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	server := d.server()
	var running sync.WaitGroup
	running.Go(func() {
		if err := server.Serve(l); err != nil && !errors.Is(err, grpc.ErrServerStopped) { // it had not begun yet
			t.Errorf("serve: %v", err)
		}
	})
	t.Cleanup(func() {
		server.Stop()
		running.Wait()
		os.RemoveAll(dir)
	})
	return d, socket
}

var writer = &csi.VolumeCapability{AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{}},
	AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}

func dial(t *testing.T, socket string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func wantKind(t *testing.T, err, kind error, text string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
		t.Errorf("%v; want %v, %q", err, kind, text)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantCode(t *testing.T, err error, code codes.Code, text string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(status.Convert(err).Message(), text) {
		t.Errorf("%v; want %v, %q", err, code, text)
	}
}
