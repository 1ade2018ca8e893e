package iscsi_test

import (
	"encoding/binary"
	"io"
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/iscsi/pdu"
)

// logIn sends one request, with a TSIH, that asks for the full feature phase. It returns the
// answer's status, TSIH and keys.
func logIn(t *testing.T, addr string, tsih uint16, keys ...string) (nc net.Conn, status, newTSIH uint16,
	answers map[string]string) {
	t.Helper()
	nc, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	p := loginPDU(append([]string{"InitiatorName", "iqn.test:a", "TargetName", targetName}, keys...)...)
	binary.BigEndian.PutUint16(p[14:], tsih)
	if _, err := nc.Write(p); err != nil {
		t.Fatal(err)
	}
	var h pdu.Header
	if _, err := io.ReadFull(nc, h[:]); err != nil {
		t.Fatal(err)
	}
	text := make([]byte, pdu.Padded(h.DataLen()))
	if _, err := io.ReadFull(nc, text); err != nil {
		t.Fatal(err)
	}
	pairs, err := pdu.ParseText(text)
	if err != nil {
		t.Fatal(err)
	}
	answers = map[string]string{}
	for _, p := range pairs {
		answers[p.Key] = p.Value
	}
	return nc, binary.BigEndian.Uint16(h[36:]), binary.BigEndian.Uint16(h[14:]), answers
}

// TestKeysOutOfRange checks that a value outside a key's range is answered with a valid one, and an
// invalid value with Reject. The login continues in both cases.
func TestKeysOutOfRange(t *testing.T) {
	t.Parallel()
	addr, _ := serve(t, device(1<<20, 512), iscsi.Access{})
	for _, c := range []struct{ key, offer, response string }{
		{"MaxBurstLength", "0", "512"},
		{"MaxBurstLength", "16777216", "1048576"},
		{"MaxBurstLength", "much", "Reject"},
		{"FirstBurstLength", "100", "512"},
		{"MaxOutstandingR2T", "0", "1"},
		{"MaxOutstandingR2T", "70000", "4"},
		{"MaxConnections", "0", "1"},
		{"MaxConnections", "65536", "1"},
		{"ErrorRecoveryLevel", "3", "0"},
		{"DefaultTime2Wait", "3601", "3600"},
		{"DefaultTime2Retain", "3601", "0"},
		{"iSCSIProtocolLevel", "32", "1"},
		{"InitialR2T", "Maybe", "Reject"},
		{"ImmediateData", "", "Reject"},
		{"HeaderDigest", "MD5", "Reject"},
		{"OFMarkInt", "2048", "Reject"},
		{"IFMarkInt", "2048~8192", "Reject"},
		{"X-com.example.key", "1", "NotUnderstood"},
		{"MaxRecvDataSegmentLength", "16777216", "262144"},
	} {
		if _, status, _, answers := logIn(t, addr, 0, c.key, c.offer); status != 0 || answers[c.key] != c.response {
			t.Errorf("%s=%s: status %04x, answer %q, want %q", c.key, c.offer, status, answers[c.key], c.response)
		}
	}
	// This key is declared, not negotiated.
	if _, status, _, _ := logIn(t, addr, 0, "MaxRecvDataSegmentLength", "0"); status != 0x0200 {
		t.Errorf("an initiator that takes no data: status %04x", status)
	}
}

// TestReinstatement checks that a login without a TSIH ends the session with the same name and ISID
// and starts a new one, and that a login with that session's TSIH continues it on a new connection.
func TestReinstatement(t *testing.T) {
	t.Parallel()
	addr, s := serve(t, device(1<<20, 512), iscsi.Access{})
	enter := func(tsih uint16, before net.Conn) (net.Conn, uint16) {
		t.Helper()
		nc, status, got, _ := logIn(t, addr, tsih)
		if status != 0 || got == 0 {
			t.Fatalf("status %04x, TSIH %d", status, got)
		}
		if all := s.Sessions(); len(all) != 1 || all[0].TSIH != got {
			t.Errorf("TSIH %d was answered, there are %+v", got, all)
		}
		if before != nil {
			if _, err := io.Copy(io.Discard, before); err != nil {
				t.Errorf("the older connection: %v", err)
			}
		}
		return nc, got
	}
	nc, first := enter(0, nil)
	nc, second := enter(0, nc)
	if second == first {
		t.Errorf("another session has TSIH %d too", first)
	}
	if _, third := enter(second, nc); third != second {
		t.Errorf("the session %d goes on as %d", second, third)
	}
	if _, status, _, _ := logIn(t, addr, first); status != 0x020a {
		t.Errorf("a session that has ended: status %04x", status)
	}
}

// TestCommandNumbersWrap checks that commands that arrive out of order around CmdSN 2^32 run in the
// right order.
func TestCommandNumbersWrap(t *testing.T) {
	t.Parallel()
	const depth = 8
	addr, _ := serveUnit(t, unit(t, device(1<<20, 512)), iscsi.Access{}, iscsi.Options{QueueDepth: depth})
	nc, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	r := &raw{t, nc}
	const first = 1<<32 - 2
	login := normalLogin()
	(*pdu.Header)(login).SetWord(pdu.AtCmdSN, first)
	r.send(login)
	if h := r.next(); h.Opcode() != pdu.LoginRsp || h.Word(pdu.AtExpCmdSN) != first {
		t.Fatalf("a %v came, which expects %#x", h.Opcode(), h.Word(pdu.AtExpCmdSN))
	}
	for _, ahead := range []uint32{0, 1, 3, 2} {
		r.send(command(10+ahead, first+ahead, pdu.Final, 0, make([]byte, 6), nil))
	}
	for range 4 {
		if h := r.next(); h.Opcode() != pdu.Response {
			t.Errorf("a %v came", h.Opcode())
		}
	}
	if h := r.ping(99); h.Word(pdu.AtExpCmdSN) != 2 || h.Word(pdu.AtMaxCmdSN) != 2+depth-1 {
		t.Errorf("the window is %d to %d", h.Word(pdu.AtExpCmdSN), h.Word(pdu.AtMaxCmdSN))
	}
}

// TestLoginsAtOnce checks an initiator that gives up a slow login, for example while a volume is
// attached, and logs in again before the first login has ended. Only the later session may remain.
// If there were two, the next login would end one of them, and commands sent earlier through the
// other could take effect after newer ones.
func TestLoginsAtOnce(t *testing.T) {
	t.Parallel()
	c, s, addr := change(t, iscsi.Options{})
	entering, attached := make(chan struct{}), make(chan struct{})
	c.opening = func() { entering <- struct{}{}; <-attached }
	var both sync.WaitGroup
	var clients [2]*iscsitest.Client
	for i := range clients {
		both.Go(func() {
			// The first login may be refused, or enter and then be ended.
			clients[i], _ = iscsitest.Enter(t.Context(), addr,
				iscsitest.Login{Initiator: "iqn.test:a", Target: targetName})
		})
		<-entering
	}
	close(attached)
	both.Wait()
	if clients[0] != nil {
		defer clients[0].Close()
		select {
		case <-clients[0].Over():
		case <-time.After(tooLong):
			t.Error("the session of the earlier login lives on")
		}
	}
	if clients[1] == nil {
		t.Fatal("the later login was refused")
	}
	defer clients[1].Close()
	if _, err := clients[1].Ready(t.Context(), 0); err != nil {
		t.Error(err)
	}
	if all := s.Sessions(); len(all) != 1 {
		t.Errorf("%d sessions of one initiator port: %+v", len(all), all)
	}
}

// TestManySessions checks that hundreds of machines can have a session each and send several
// commands, and that a login is refused with the right status when there is no room.
func TestManySessions(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ most, logins, entered int }{{0, 600, 600}, {5, 7, 5}} {
		// These initiators answer no pings.
		addr, s := serveUnit(t, unit(t, device(1<<20, 512)), iscsi.Access{},
			iscsi.Options{MaxSessions: c.most, PingInterval: time.Hour})
		for i := range c.logins {
			nc, err := net.Dial("tcp", addr)
			if err != nil {
				t.Fatal(err)
			}
			defer nc.Close()
			r := &raw{t, nc}
			r.send(loginPDU("InitiatorName", "iqn.test:"+strconv.Itoa(i), "TargetName", targetName))
			h := r.next()
			status, window := binary.BigEndian.Uint16(h[36:]), 0
			if i < c.entered {
				h = r.ping(9)
				window = int(h.Word(pdu.AtMaxCmdSN)-h.Word(pdu.AtExpCmdSN)) + 1
			}
			if i < c.entered && (status != 0 || window < 8) || i >= c.entered && status != 0x0302 {
				t.Fatalf("login %d: status %04x, room for %d commands", i, status, window)
			}
		}
		if st := s.Stats(); st.Entered != c.entered || st.Denied[iscsi.DeniedLimit] != uint64(c.logins-c.entered) {
			t.Errorf("%+v", st)
		}
	}
}

// TestIdleConnectionsKeepNobodyOut checks that one host cannot take all connections by staying
// silent or staying in discovery: other initiators can still log in, and existing sessions
// continue.
func TestIdleConnectionsKeepNobodyOut(t *testing.T) {
	t.Parallel()
	for name, says := range map[string]func(r *raw, i int){
		"silent": func(*raw, int) {},
		"discovery": func(r *raw, i int) {
			r.send(loginPDU("InitiatorName", "iqn.test:"+strconv.Itoa(i), "SessionType", "Discovery"))
			r.next()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, _, addr := change(t, iscsi.Options{MaxSessions: 4})
			first := enter(t, addr, iscsitest.Login{Initiator: "iqn.test:a"})
			crowd := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
			for i := range 40 {
				c, err := crowd.DialContext(t.Context(), "tcp", addr)
				if err != nil {
					t.Fatal(err)
				}
				defer c.Close()
				says(&raw{t, c}, i)
			}
			second := enter(t, addr, iscsitest.Login{Initiator: "iqn.test:b"})
			for _, c := range []*iscsitest.Client{first, second} {
				if _, err := c.Ready(t.Context(), 0); err != nil {
					t.Error(err)
				}
			}
		})
	}
}
