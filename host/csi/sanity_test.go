package csi

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/kubernetes-csi/csi-test/v5/pkg/sanity"
	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"google.golang.org/grpc"

	"firn.io/firn/client"
	"firn.io/firn/host/remote"
	"firn.io/firn/internal/certs"
	"firn.io/firn/test/process"
)

func TestMain(m *testing.M) { os.Exit(process.Main(m)) }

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

// TestSanity runs the tests that the CSI project has for drivers, with mounted and with raw volumes.
func TestSanity(t *testing.T) {
	up := process.Up(t, t.TempDir())
	d, socket := startDriver(t, up.API)
	d.controller.registeredOnly = true
	process.Until(t, "the node has registered", func() bool { return d.node.self.renew(t.Context()) })
	defer d.node.self.start()(t.Context())
	gomega.RegisterFailHandler(ginkgo.Fail)
	for _, kind := range []string{"mount", "block"} {
		config := sanity.NewTestConfig()
		config.Address = "unix:" + socket
		config.TestVolumeAccessType = kind
		config.TargetPath, config.StagingPath = filepath.Join(t.TempDir(), "target"), filepath.Join(t.TempDir(), "stage")
		config.TestVolumeSize, config.TestVolumeExpandSize = 64<<20, 128<<20
		config.TestVolumeParameters = map[string]string{"replicas": "1", "quota": "1G", "tier": "never"}
		config.TestVolumeMutableParameters = map[string]string{"quota": "32M"}
		config.IdempotentCount = 3
		ginkgo.Describe(kind, func() { sanity.GinkgoTest(&config) })
	}
	suite, report := ginkgo.GinkgoConfiguration()
	report.Succinct = true
	ginkgo.RunSpecs(t, "csi-sanity", suite, report)
}
