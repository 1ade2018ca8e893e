package iscsi_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/pdu"
)

// tooLong is how long a test waits for an answer that should come at once. The target ends a silent
// session only later.
const tooLong = 30 * time.Second

// held returns a device that answers no write until release is called.
func held(bytes int64) (d *blocktest.Device, release func()) {
	released := make(chan struct{})
	return blocktest.New(blocktest.Options{Bytes: bytes, LogicalBlockBytes: 512,
		Before: func(_ context.Context, op blocktest.Op, _, _ int64) error {
			if op == blocktest.OpWrite {
				<-released
			}
			return nil
		}}), sync.OnceFunc(func() { close(released) })
}

// TestCommandsBesideOneThatIsStuck sends two commands at once to a session whose only worker is
// idle. Storage answers only the second one. The session must pass on that answer without waiting
// for the first command.
func TestCommandsBesideOneThatIsStuck(t *testing.T) {
	t.Parallel()
	for range 20 {
		dev, giveUp := held(1 << 20)
		addr, _ := serveUnit(t, unit(t, dev), iscsi.Access{}, iscsi.Options{})
		t.Cleanup(giveUp)
		r := intrude(t, addr)
		late := time.AfterFunc(tooLong, func() {
			t.Error("a command waits for another that storage does not answer")
			giveUp()
		})
		both := command(2, 2, pdu.Final|pdu.Write, 4096, write10(0, 8), make([]byte, 4096))
		r.send(append(both, command(3, 3, pdu.Final, 0, make([]byte, 6), nil)...))
		r.await(3)
		late.Stop()
		giveUp()
	}
}

// TestCommandsBesideManyThatAreStuck sends as many writes as possible to a volume whose storage
// answers none. The other volumes of the session, and its other requests, must not be delayed.
func TestCommandsBesideManyThatAreStuck(t *testing.T) {
	t.Parallel()
	const writes = 64
	dev, giveUp := held(1 << 20)
	addr, _ := serveUnit(t, unit(t, dev), iscsi.Access{}, iscsi.Options{})
	t.Cleanup(giveUp)
	r := intrude(t, addr)
	for i := range uint32(writes) {
		r.send(command(100+i, 2+i, pdu.Final|pdu.Write, 512, write10(i, 1), make([]byte, 512)))
	}
	late := time.AfterFunc(tooLong, func() {
		t.Error("a command waits for others that storage does not answer")
		giveUp()
	})
	r.send(command(3, 2+writes, pdu.Final, 0, make([]byte, 6), nil))
	r.await(3)
	late.Stop()
}

// TestOrderedBehindOneThatIsAborted checks that an ORDERED command that waits for a write without
// data proceeds when that write is aborted.
func TestOrderedBehindOneThatIsAborted(t *testing.T) {
	t.Parallel()
	addr, _ := serve(t, device(1<<20, 512), iscsi.Access{})
	r := intrude(t, addr)
	r.send(command(2, 2, pdu.Final|pdu.Write, 4096, write10(0, 8), nil))
	r.send(command(3, 3, pdu.Final|pdu.AttrOrdered, 0, make([]byte, 6), nil))
	r.ping(4)
	late := time.AfterFunc(tooLong, func() {
		t.Error("it waits for a command that is no more")
		r.nc.Write(command(6, 4, pdu.Final, 0, make([]byte, 6), nil))
	})
	r.send(abortTask(5, 2))
	if h := r.await(3); h[3] != 0 {
		t.Errorf("status %#x", h[3])
	}
	late.Stop()
}
