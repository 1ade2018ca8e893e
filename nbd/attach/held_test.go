package attach

import (
	"context"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
)

// TestGrowsOnlyWhileConnected checks that the kernel is not asked to change the size while a
// connection is missing. The kernel first waits for the requests in flight, and meanwhile accepts
// no new connection for them.
func TestGrowsOnlyWhileConnected(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
	addr, server := startServer(t, volume, nbd.Options{})
	settling, settled := make(chan struct{}), make(chan struct{})
	k := &driver{dead: make(chan int), settle: func() { settling <- struct{}{}; <-settled }}
	changes := make(chan Status, 1024)
	ctx, cancel := context.WithCancel(context.Background())
	d, err := patient(ctx, Config{Export: "v", Gateways: []string{addr}, Kernel: k, Index: -1,
		Changed: func(s Status) { changes <- s }})
	if err != nil {
		t.Fatal(err)
	}
	ran := make(chan error, 1)
	go func() { ran <- d.Run(ctx) }()
	volume.Resize(2 << 20)
	<-settling // a request takes long, and then its gateway fails
	if err := server.Close(); err != nil {
		t.Fatal(err)
	}
	for s := range changes {
		if s.Live == 0 && s.Problem != "" {
			break
		}
	}
	settled <- struct{}{}
	cancel()
	<-ran
	if err := d.Close(); err != nil {
		t.Error(err)
	}
	for _, c := range k.calls {
		if c == 's' {
			t.Errorf("the size was changed without a connection: %s", k.calls)
		}
	}
}

// TestClosesWhileTheKernelWaits checks that Close returns although the kernel blocks a call until
// all requests have ended. If storage does not answer, they end only when `firn detach` disconnects
// the device, and `firn detach` first waits for this process.
func TestClosesWhileTheKernelWaits(t *testing.T) {
	t.Parallel()
	volume := blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})
	addr, server := startServer(t, volume, nbd.Options{})
	watching, disconnected := make(chan struct{}), make(chan struct{})
	defer close(disconnected)
	k := &driver{dead: make(chan int), reconnect: 1, watch: func() { close(watching); <-disconnected }}
	ctx, cancel := context.WithCancel(context.Background())
	d, err := patient(ctx, Config{Export: "v", Gateways: []string{addr}, Kernel: k, Index: -1})
	if err != nil {
		t.Fatal(err)
	}
	ran := make(chan error, 1)
	go func() { ran <- d.Run(ctx) }()
	if _, err := server.Disconnect(ctx, func(nbd.Client, nbd.Info) bool { return true }); err != nil {
		t.Fatal(err)
	}
	<-watching
	cancel()
	<-ran
	closed := make(chan error, 1)
	go func() { closed <- d.Close() }()
	select {
	case err := <-closed:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(time.Minute):
		t.Fatal("Close waits for the kernel")
	}
}

// TestWithin checks that a call that is blocked in the kernel does not block its caller.
func TestWithin(t *testing.T) {
	t.Parallel()
	if err := within(time.Minute, func() error { return context.Canceled }); err != context.Canceled {
		t.Errorf("an answer in time: %v", err)
	}
	never := make(chan struct{})
	defer close(never)
	if err := within(time.Millisecond, func() error { <-never; return nil }); block.KindOf(err) != block.Unavailable {
		t.Errorf("no answer in time: %v", err)
	}
}
