package iscsi_test

import (
	"bytes"
	"testing"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/pdu"
)

// TestLateCommandsOfALostConnection checks an initiator that loses its connection and logs in with
// another ISID, as QEMU does. Commands still arriving from the lost connection must not take effect
// after newer ones. If the old connection turns out to be alive, its commands must continue.
func TestLateCommandsOfALostConnection(t *testing.T) {
	t.Parallel()
	addr, _ := serve(t, device(1<<20, 512), iscsi.Access{})
	old := intrude(t, addr, 0x80, 0, 0, 1)
	k := enter(t, addr, iscsitest.Login{ISID: 2})
	wantReady(t, k, 0, 0x2900)

	const late = 7
	old.send(command(late, 2, pdu.Final|pdu.Write, 512, write10(0, 1), bytes.Repeat([]byte{1}, 512)))
	written, read := bytes.Repeat([]byte{2}, 512), make([]byte, 512)
	asked := uint32(0)
	for i := range uint32(20) {
		if r, err := k.Do(t.Context(), write10(0, 1), written, nil); err != nil || r.Status != 0 {
			t.Fatalf("%+v, %v", r, err)
		}
		p := request(pdu.NopOut, pdu.Final, 100+i, 0, nil, nil)
		p[0] |= 0x40
		old.send(p)
		for itt := uint32(0); itt != 100+i; {
			h := old.next()
			if itt = h.ITT(); h.Opcode() == pdu.NopIn && itt == pdu.NoTag {
				asked = h.Word(pdu.AtTTT)
			} else if h.Opcode() == pdu.Response {
				t.Fatal("a command of the older connection has run")
			}
		}
	}
	cdb := write10(0, 1)
	cdb[0] = 0x28
	if _, err := k.Do(t.Context(), cdb, nil, read); err != nil || !bytes.Equal(read, written) {
		t.Errorf("read %x..., %v", read[:4], err)
	}
	if asked == 0 {
		t.Fatal("the older connection was not asked")
	}
	old.pong(asked)
	if h := old.await(late); h.Opcode() != pdu.Response || h[3] != 0 {
		t.Errorf("a %v, status %#x", h.Opcode(), h[3])
	}
}

func TestBacklogWaitsForASignOfLife(t *testing.T) {
	t.Parallel()
	dev, resume := held(1 << 20)
	defer resume()
	u := unit(t, dev)
	addr, s := serveUnit(t, u, iscsi.Access{}, iscsi.Options{})
	old := intrude(t, addr)
	old.send(command(2, 2, pdu.Final|pdu.Write, 512, write10(0, 1), make([]byte, 512)))
	old.send(command(3, 3, pdu.Final|pdu.Write|pdu.AttrOrdered, 512, write10(8, 1), bytes.Repeat([]byte{1}, 512)))
	old.ping(4)
	s.HoldBacklog(u)
	asked := old.next().Word(pdu.AtTTT)
	resume()
	for i := range uint32(20) {
		old.ping(100 + i)
	}
	got := make([]byte, 1)
	if err := dev.ReadAt(t.Context(), got, 8*512); err != nil || got[0] != 0 {
		t.Fatalf("the write of a silent initiator has landed late: read %d, %v", got[0], err)
	}
	old.pong(asked)
	old.await(3)
}
