package iscsi_test

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/pdu"
)

// besideStuck serves two LUNs. The first answers no write until giveUp is called.
func besideStuck(t *testing.T, opt iscsi.Options) (addr string, s *iscsi.Server, giveUp func()) {
	t.Helper()
	silent, giveUp := held(64 << 20)
	luns := []iscsi.LUN{{Number: 0, Unit: unit(t, silent)},
		{Number: 1, Unit: unit(t, struct{ block.Device }{device(1<<20, 512)})}}
	s = iscsi.NewServer(&iscsi.Fixed{Targets: []iscsi.Target{{Name: targetName, LUNs: luns}}}, opt)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	over := make(chan error, 1)
	go func() { over <- s.Serve(l) }()
	t.Cleanup(func() { giveUp(); s.Close(); <-over })
	return l.Addr().String(), s, giveUp
}

// TestOrderedBesideAVolumeThatIsStuck checks that an ORDERED command waits for earlier commands of
// its own volume, but not for a write to another volume that storage does not answer.
func TestOrderedBesideAVolumeThatIsStuck(t *testing.T) {
	t.Parallel()
	addr, _, giveUp := besideStuck(t, iscsi.Options{})
	r := intrude(t, addr)
	late := time.AfterFunc(tooLong, func() {
		t.Error("it waits for another volume")
		giveUp()
	})
	r.send(command(2, 2, pdu.Final|pdu.Write, 512, write10(0, 1), make([]byte, 512)))
	ordered := command(3, 3, pdu.Final|pdu.AttrOrdered, 0, make([]byte, 6), nil)
	(*pdu.Header)(ordered).SetLUN(1 << 48)
	r.send(ordered)
	r.await(3)
	late.Stop()
}

// TestQueueBesideAVolumeThatIsStuck makes many commands wait until the initiator has answered a
// ping. Then all of them must start, even if storage answers none.
func TestQueueBesideAVolumeThatIsStuck(t *testing.T) {
	t.Parallel()
	const writes = 100
	addr, _, giveUp := besideStuck(t, iscsi.Options{})
	r := intrude(t, addr, 0x80, 0, 0, 1)
	enter(t, addr, iscsitest.Login{ISID: 2})
	asked := r.next().Word(pdu.AtTTT)
	for i := range uint32(writes) {
		r.send(command(100+i, 2+i, pdu.Final|pdu.Write, 512, write10(i, 1), make([]byte, 512)))
	}
	last := command(3, 2+writes, pdu.Final, 0, make([]byte, 6), nil)
	(*pdu.Header)(last).SetLUN(1 << 48)
	r.send(last)
	r.ping(4)
	late := time.AfterFunc(tooLong, func() {
		t.Error("a command waits for others that storage does not answer")
		giveUp()
	})
	r.pong(asked)
	r.await(3)
	late.Stop()
}

// TestRoomBesideAVolumeThatIsStuck checks that a session can still use its other volumes when large
// writes that storage does not answer have filled its memory limit.
func TestRoomBesideAVolumeThatIsStuck(t *testing.T) {
	t.Parallel()
	addr, s, giveUp := besideStuck(t, iscsi.Options{SessionBytes: 1 << 20})
	c := enter(t, addr, iscsitest.Login{})
	wantReady(t, c, 0, 0x2900)
	wantReady(t, c, 1, 0x2900)
	var writes sync.WaitGroup
	defer writes.Wait()
	defer giveUp()
	for i := range uint32(4) {
		writes.Go(func() { _, _ = c.Do(t.Context(), write10(i*1024, 1024), make([]byte, 512<<10), nil) })
	}
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for s.Sessions()[0].InFlight < 4 {
		<-tick.C
	}
	ctx, cancel := context.WithTimeout(t.Context(), tooLong)
	defer cancel()
	read := write10(0, 8)
	read[0] = 0x28
	if r, err := c.DoAt(ctx, 1, read, nil, make([]byte, 4096)); err != nil || r.Status != 0 {
		t.Errorf("read: %+v, %v", r, err)
	}
	if r, err := c.DoAt(ctx, 1, write10(0, 1024), make([]byte, 512<<10), nil); err != nil || r.Status != 0 {
		t.Errorf("write: %+v, %v", r, err)
	}
}
