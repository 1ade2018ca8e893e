package iscsi_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/hangup"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/pdu"
)

type limitedDevice struct{ block.Device }

func (d limitedDevice) Geometry() block.Geometry {
	g := d.Device.Geometry()
	g.Limits.IOPS = block.MinIOPS
	return g
}

func TestTheWaitForMemoryCountsAsHeld(t *testing.T) {
	const wait = 8 * time.Second
	var ahead atomic.Int64
	held := make(chan time.Duration)
	dev := blocktest.New(blocktest.Options{Bytes: 1 << 20, NoLending: true,
		Before: func(ctx context.Context, op blocktest.Op, _, _ int64) error {
			if op == blocktest.OpRead {
				held <- *block.HoldOf(ctx)
			}
			return nil
		}})
	addr, _ := serveUnit(t, unit(t, limitedDevice{dev}), iscsi.Access{}, iscsi.Options{SessionBytes: 4096,
		Now: func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
	r, read := intrude(t, addr), write10(0, 8)
	read[0] = 0x28
	r.send(command(2, 2, pdu.Final|pdu.Read, 4096, read, nil))
	r.send(command(3, 3, pdu.Final|pdu.Read, 4096, read, nil))
	r.ping(4)
	ahead.Store(int64(wait))
	<-held
	if got := <-held; got < wait {
		t.Errorf("the second read counts as held for %v, want %v", got, wait)
	}
}

// A write that kept waiting for a limit could land after newer ones from another session.
func TestAnAbortedWriteIsHeldNoLonger(t *testing.T) {
	held, released := make(chan struct{}), make(chan bool, 1)
	dev := blocktest.New(blocktest.Options{Bytes: 1 << 20,
		Before: func(ctx context.Context, op blocktest.Op, _, _ int64) error {
			if op == blocktest.OpWrite {
				close(held)
				select {
				case <-hangup.Of(ctx):
					released <- true
				case <-ctx.Done():
					released <- false
				}
			}
			return nil
		}})
	addr, _ := serveUnit(t, unit(t, limitedDevice{dev}), iscsi.Access{}, iscsi.Options{OpenTimeout: time.Minute})
	r := intrude(t, addr)
	r.send(command(2, 2, pdu.Final|pdu.Write, 4096, write10(0, 8), make([]byte, 4096)))
	<-held
	r.nc.Close()
	if !<-released {
		t.Error("the write was held until its session timed out")
	}
}
