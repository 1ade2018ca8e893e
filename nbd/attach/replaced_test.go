package attach

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/nbd"
)

// contested is an Exports with one volume, which another host may take.
type contested struct {
	one
	taken       atomic.Bool
	attachEpoch atomic.Uint64 // as the client last sent it
}

func (c *contested) Open(ctx context.Context, name string) (*nbd.Export, error) {
	client, _ := nbd.ClientOf(ctx)
	c.attachEpoch.Store(client.Host.Tenure)
	if c.taken.Load() {
		return nil, nbd.ErrReplaced
	}
	e, err := c.one.Open(ctx, name)
	e.Info.Tenure, e.Info.Others = 7, "host-b"
	return e, err
}

// TestEndsWhenItIsReplaced: the device must fail and not wait, or it would write on when the other
// host has left.
func TestEndsWhenItIsReplaced(t *testing.T) {
	t.Parallel()
	volume := &contested{one: one{blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})}}
	addr, server := startServerOf(t, volume, nbd.Options{})
	k := &driver{dead: make(chan int)}
	d, err := patient(t.Context(), Config{Export: "v", Gateways: []string{addr}, Kernel: k, Index: -1, Host: "host-a",
		Exclusive: true})
	if err != nil {
		t.Fatal(err)
	}
	if s := d.Status(); s.Tenure != 7 || s.Others != "host-b" || !s.Exclusive {
		t.Errorf("attached: %+v", s)
	}
	ran := make(chan error, 1)
	go func() { ran <- d.Run(t.Context()) }()
	volume.taken.Store(true)
	if _, err := server.Disconnect(t.Context(), func(nbd.Client, nbd.Info) bool { return true }); err != nil {
		t.Fatal(err)
	}
	if err := <-ran; !errors.Is(err, ErrReplaced) {
		t.Errorf("Run of a device that was replaced: %v", err)
	}
	k.mu.Lock()
	ended := k.ended
	k.mu.Unlock()
	if !ended || volume.attachEpoch.Load() != 7 {
		t.Errorf("disconnected: %v; it came back with tenure %d", ended, volume.attachEpoch.Load())
	}
	if err := d.Close(); err != nil {
		t.Error(err)
	}
}

func TestRefusesAGatewayOfAnOlderEra(t *testing.T) {
	t.Parallel()
	volume := &contested{one: one{blocktest.New(blocktest.Options{Name: "v", Bytes: 1 << 20})}}
	addr, _ := startServerOf(t, volume, nbd.Options{})
	d, err := patient(t.Context(), Config{Export: "v", Gateways: []string{addr}, Kernel: &driver{dead: make(chan int)},
		Index: -1, Host: "host-a"})
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	d.status.Tenure = uint64(block.Era(1).FirstEpoch()) + 1
	if _, _, err := d.enter(t.Context(), addr, 0); err == nil || !strings.Contains(err.Error(), "firn rescue") {
		t.Errorf("a gateway with epoch 7: %v", err)
	}
}
