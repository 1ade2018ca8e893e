package attach

import (
	"context"
	"crypto/tls"
	"slices"
	"sync/atomic"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/wire"
)

type directory struct {
	gateways atomic.Pointer[[]string]
	configs  map[string]*tls.Config
}

func (d *directory) Gateways() []string                 { return *d.gateways.Load() }
func (d *directory) GatewayTLS(addr string) *tls.Config { return d.configs[addr] }

// TestMovesToALaterServer takes a device from a plain server to one with TLS that it did not know at first, past one
// that has another volume of the same name.
func TestMovesToALaterServer(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20, ID: block.VolumeID{1}})
	pair, pool := certificate(t)
	first, stop := serve(t, volume)
	stranger, _ := serve(t, blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20, ID: block.VolumeID{2}}))
	later, _ := serveWith(t, volume,
		nbd.Options{TLS: &tls.Config{Certificates: []tls.Certificate{pair}}, RequireTLS: true})
	servers := &directory{configs: map[string]*tls.Config{later: {RootCAs: pool}}}
	servers.gateways.Store(&[]string{first})
	k, changes := &driver{dead: make(chan int)}, make(chan Status, 256)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	d, err := patient(ctx, Config{Export: "v", Gateways: []string{first}, Directory: servers, Kernel: k, Index: -1,
		Changed: func(s Status) { changes <- s }})
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	ran := make(chan error, 1)
	go func() { ran <- d.Run(ctx) }()
	defer func() { cancel(); <-ran }()
	servers.gateways.Store(&[]string{stranger, later})
	stop()
	s := <-changes
	for s.Moves == 0 && s.Problem == "" {
		s = <-changes
	}
	if s.Gateway != later || !s.TLS || !slices.Equal(s.Gateways, servers.Gateways()) {
		t.Fatalf("%+v", s)
	}
	call(t, k.conn(t), wire.Request{Command: wire.CmdFlush}, nil, 0)
}
