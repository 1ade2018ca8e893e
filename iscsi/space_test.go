package iscsi_test

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/pdu"
)

// crowd returns an initiator whose session has little room.
func crowd(t *testing.T) *iscsitest.Client {
	t.Helper()
	addr, _ := serveUnit(t, unit(t, device(64<<20, 512)), iscsi.Access{}, iscsi.Options{SessionBytes: 1 << 20})
	k := enter(t, addr, iscsitest.Login{})
	wantReady(t, k, 0, 0x2900)
	return k
}

// move reads or writes 4 KiB to 448 KiB, depending on i.
func move(ctx context.Context, k *iscsitest.Client, i int) error {
	blocks := []int{8, 256, 640, 896}[i%4]
	cdb := []byte{0x2a, 0, 0, 0, byte(i), 0, 0, byte(blocks >> 8), byte(blocks), 0}
	out, in := make([]byte, blocks*512), []byte(nil)
	if i%3 > 0 {
		cdb[0], out, in = 0x28, nil, out
	}
	r, err := k.Do(ctx, cdb, out, in)
	if err == nil && r.Status != 0 {
		err = fmt.Errorf("%+v", r)
	}
	return err
}

// TestMoreThanThereIsRoomFor checks that reads and writes of all sizes complete, even if together
// they need more memory than a session may use.
func TestMoreThanThereIsRoomFor(t *testing.T) {
	t.Parallel()
	k := crowd(t)
	var all sync.WaitGroup
	for i := range 96 {
		all.Go(func() {
			for range 20 {
				if err := move(t.Context(), k, i); err != nil {
					t.Errorf("command %d: %v", i, err)
				}
			}
		})
	}
	all.Wait()
}

// TestGoneWhileOthersWaitForRoom checks that a session ends when its connection is lost under such
// a load. The server's Close waits for that.
func TestGoneWhileOthersWaitForRoom(t *testing.T) {
	t.Parallel()
	for range 20 {
		k := crowd(t)
		var all sync.WaitGroup
		var ended atomic.Int32
		enough := make(chan struct{})
		for i := range 96 {
			all.Go(func() {
				for move(t.Context(), k, i) == nil {
					if ended.Add(1) == 100 {
						close(enough)
					}
				}
			})
		}
		<-enough
		k.Close()
		all.Wait()
	}
}

// TestLostCommandsGiveTheirRoomBack checks that a connection that breaks within a command's data
// does not reduce the room of others.
func TestLostCommandsGiveTheirRoomBack(t *testing.T) {
	t.Parallel()
	const need = 100 << 10
	addr, s := serveUnit(t, unit(t, device(1<<20, 512)), iscsi.Access{}, iscsi.Options{TotalBytes: 2 * need})
	for range 2 {
		r := intrude(t, addr)
		r.send(command(2, 2, pdu.Final|pdu.Write, need, write10(0, need/512), make([]byte, 4096))[:pdu.HeaderLen+512])
		r.nc.Close()
		for len(s.Sessions()) > 0 {
		}
	}
	r := intrude(t, addr)
	for i := range uint32(2) {
		r.send(command(2+i, 2+i, pdu.Final|pdu.Write, need, write10(0, need/512), nil))
		if h := r.next(); h.Opcode() != pdu.R2T {
			t.Errorf("a %v came", h.Opcode())
		}
	}
}

// TestVerifyNeedsRoom checks that a command that processes many blocks is charged for its memory,
// although its initiator sends 48 bytes and receives none.
func TestVerifyNeedsRoom(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	dev := blocktest.New(blocktest.Options{Bytes: 4 << 20,
		Before: func(_ context.Context, op blocktest.Op, _, _ int64) error {
			if op == blocktest.OpRead {
				<-release
			}
			return nil
		}})
	addr, _ := serveUnit(t, unit(t, dev), iscsi.Access{}, iscsi.Options{SessionBytes: 1 << 20})
	t.Cleanup(func() { close(release) })
	r := intrude(t, addr)
	verify := write10(0, 4096)
	verify[0] = 0x2f
	r.send(command(2, 2, pdu.Final, 0, verify, nil))
	r.send(command(3, 3, pdu.Final|pdu.Write, 100<<10, write10(0, 200), nil))
	p := request(pdu.NopOut, pdu.Final, 4, 0, nil, nil)
	p[0] |= 0x40
	r.send(p)
	if h := r.next(); h.Opcode() != pdu.NopIn {
		t.Errorf("a %v came: there was room for more", h.Opcode())
	}
}

// TestUnsolicitedDataIsBounded checks the limit for unsolicited data. Each command may bring a
// first burst of such data. So the sessions together may send only as many commands as there is
// room for, but each may always send 8.
func TestUnsolicitedDataIsBounded(t *testing.T) {
	t.Parallel()
	const sessions, firstBurst, total = 32, 64 << 10, 64 << 20
	addr, _ := serveUnit(t, unit(t, device(1<<20, 512)), iscsi.Access{},
		iscsi.Options{MaxSessions: sessions, TotalBytes: total})
	commands := 0
	for i := range byte(sessions) {
		h := intrude(t, addr, 0, 0, 0, 0, 0, i).ping(9)
		window := int(h.Word(pdu.AtMaxCmdSN)-h.Word(pdu.AtExpCmdSN)) + 1
		if i == 0 && window != 128 || window < 8 {
			t.Errorf("session %d may send %d commands", i, window)
		}
		commands += window
	}
	if (commands-8*sessions)*firstBurst > total {
		t.Errorf("%d sessions may send %d commands", sessions, commands)
	}
}

// TestDiscoveryTakesNoDepth checks that discovery sessions, which send no data, do not reduce the
// number of commands for the others.
func TestDiscoveryTakesNoDepth(t *testing.T) {
	t.Parallel()
	addr, _ := serveUnit(t, unit(t, device(1<<20, 512)), iscsi.Access{},
		iscsi.Options{MaxSessions: 32, TotalBytes: 64 << 20})
	for i := range 16 {
		nc, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer nc.Close()
		r := &raw{t, nc}
		r.send(loginPDU("InitiatorName", "iqn.test:"+strconv.Itoa(i), "SessionType", "Discovery"))
		if h := r.next(); h.Opcode() != pdu.LoginRsp || h[36] != 0 {
			t.Fatalf("a %v came, status %d", h.Opcode(), h[36])
		}
	}
	h := intrude(t, addr).ping(9)
	if window := h.Word(pdu.AtMaxCmdSN) - h.Word(pdu.AtExpCmdSN) + 1; window != 128 {
		t.Errorf("the first session of a target may send %d commands", window)
	}
}
