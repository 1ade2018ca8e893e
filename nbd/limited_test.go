package nbd_test

import (
	"bytes"
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/hangup"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/device"
	"firn.io/firn/nbd/wire"
)

type limitedDevice struct{ block.Device }

func (d limitedDevice) Geometry() block.Geometry {
	g := d.Device.Geometry()
	g.Limits.IOPS = block.MinIOPS
	return g
}

// limitedBy returns a limited export whose requests wait in hold.
func limitedBy(hold func(ctx context.Context, op blocktest.Op)) nbd.Fixed {
	d := blocktest.New(blocktest.Options{Name: "vol", Bytes: 4 << 20, NoLending: true,
		Before: func(ctx context.Context, op blocktest.Op, _, _ int64) error { hold(ctx, op); return nil }})
	return nbd.Fixed{*device.Export(limitedDevice{d}, nil)}
}

func TestHeldWritesOfADepartedClientComeFirst(t *testing.T) {
	addr, _ := serve(t, limitedBy(func(ctx context.Context, op blocktest.Op) {
		if op == blocktest.OpWrite {
			select {
			case <-hangup.Of(ctx):
			case <-ctx.Done():
			}
		}
	}), nbd.Options{Workers: 3})
	const writes = 20
	a, data := rawEnter(t, addr, "vol", false), bytes.Repeat([]byte{1}, 512)
	for i := range uint64(writes) {
		a.request(wire.CmdWrite, 0, i*512, 512, data)
	}
	a.request(wire.CmdDisc, 0, 0, 0, nil)
	if err := a.nc.(interface{ CloseWrite() error }).CloseWrite(); err != nil {
		t.Fatal(err)
	}
	b := rawEnter(t, addr, "vol", false)
	b.request(wire.CmdRead, 0, (writes-1)*512, 512, nil)
	if !bytes.HasSuffix(b.read(16+512), data) {
		t.Error("a new client is served before the last write of the departed one")
	}
}

func TestTimeInTheSocketCountsAsHeld(t *testing.T) {
	const hold = 8 * time.Second
	for _, c := range []struct {
		workers, requests int
		bytes             uint32
		want              time.Duration
	}{
		{1, 128, 512, hold}, {128, 128, 1 << 20, hold}, {1, 256, 512, 2 * hold}, {128, 512, 512, 2 * hold},
		{128, 1024, 512, 4 * hold}, // a lasting backlog does not lift the limit
	} {
		synctest.Test(t, func(t *testing.T) {
			nc, ended := pipe(nbd.NewServer(limitedBy(func(ctx context.Context, _ blocktest.Op) {
				// In a bubble, concurrent timers that are already due crash the race detector (Go issue 78156).
				if left := hold - *block.HoldOf(ctx); left > 0 {
					time.Sleep(left)
				}
			}), nbd.Options{Workers: c.workers}))
			r := rawOn(t, nc, rawFlags)
			r.enter("vol", false)
			began := time.Now()
			var sender sync.WaitGroup
			sender.Go(func() {
				for range c.requests {
					r.request(wire.CmdRead, 0, 0, c.bytes, nil)
				}
			})
			for range c.requests {
				r.read(16 + int(c.bytes))
			}
			if took := time.Since(began); took != c.want {
				t.Errorf("%+v: took %v", c, took)
			}
			sender.Wait()
			nc.Close()
			<-ended
		})
	}
}
