//go:build e2e || system || long

package e2e

import (
	"bytes"
	"context"
	"strings"
	"testing"
	"time"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

const (
	// infoTime and enterTime are the time-outs of `firn attach`.
	infoTime  = 2 * time.Second
	enterTime = 15 * time.Second
	// yieldTime is how long a gateway does not take back a volume that was taken from it by force.
	yieldTime = 5 * time.Second
)

// awaitInfo asks about an export. Like `firn attach`, it asks again if there is no answer within infoTime.
func awaitInfo(t testing.TB, addr, export string) (description string, err error) {
	t.Helper()
	process.Until(t, "an answer about "+export+" within "+infoTime.String(), func() bool {
		deadline := time.Now().Add(infoTime)
		ctx, cancel := context.WithDeadline(t.Context(), deadline)
		defer cancel()
		info, failed := client.Info(ctx, addr, export)
		if err = failed; err == nil {
			description = info.Description
		}
		return err == nil || time.Now().Before(deadline)
	})
	return description, err
}

// enterAs reconnects as `firn attach` does: it asks for information about the export, then enters
// it as a newer incarnation of its session.
func enterAs(t testing.TB, addr, export string, incarnation uint64) (*client.Conn, error) {
	t.Helper()
	if _, err := awaitInfo(t, addr, export); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(t.Context(), enterTime)
	defer cancel()
	c, err := client.Dial(ctx, addr, client.Options{Export: export,
		Session: wire.Session{ID: [16]byte{4, 2}, Incarnation: incarnation}})
	if err == nil {
		t.Cleanup(func() { c.Abort() })
	}
	return c, err
}

func processorTime(t testing.TB, r *process.Role) time.Duration {
	t.Helper()
	d, err := process.CPUTime(r.PID())
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// TestForcedDetachEndsISCSI checks that a forced detach ends the volume's iSCSI sessions, even
// after a rename. Initiators then log in again and do not keep a dead volume.
func TestForcedDetachEndsISCSI(t *testing.T) {
	t.Parallel()
	portal := process.Addr(t)
	s := process.Up(t, t.TempDir(), "--volume", "v=64M", "--iscsi", portal)
	login := func(volume string) (*iscsitest.Device, error) {
		c, err := iscsitest.Dial(t.Context(), portal, "iqn.2026-11.io.firn.test:a", iscsi.NamePrefix+volume)
		if err != nil {
			return nil, err
		}
		t.Cleanup(func() { c.Close() })
		return iscsitest.NewDevice(t.Context(), c)
	}
	dev, err := login("v")
	if err != nil {
		t.Fatal(err)
	}
	data := bytes.Repeat([]byte{7}, 4096)
	if err := dev.WriteAt(t.Context(), data, 0, 0); err != nil {
		t.Fatal(err)
	}
	s.Command("volume", "rename", "v", "w")
	begin := time.Now()
	s.Command("detach", "w", "--force")
	if sessions := metric(t, s, "firn_iscsi_sessions"); sessions != 0 {
		t.Errorf("%v sessions are left after detach --force", sessions)
	}
	if err := dev.WriteAt(t.Context(), data, 4096, 0); err == nil {
		t.Error("the session that was cut off wrote on")
	}
	if _, err := login("w"); err == nil && time.Since(begin) < yieldTime {
		t.Error("the volume was taken back at once")
	}
	process.Until(t, "the volume to be let in again", func() bool { dev, err = login("w"); return err == nil })
	got := make([]byte, len(data))
	if err := dev.ReadAt(t.Context(), got, 0); err != nil || !bytes.Equal(got, data) {
		t.Errorf("read back: %v", err)
	}
	// Without --force, the volume stays attached.
	if r := process.Try(t, process.Firn, "detach", "w", "--api", s.API); r.Exit != 5 {
		t.Errorf("detach with an initiator: exit %d", r.Exit)
	}
}

// TestRenamedVolume checks that a forced detach disconnects a client that uses the volume's old
// name, and that the client finds the volume again by its UUID.
func TestRenamedVolume(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "v=64M")
	conn, err := enterAs(t, s.NBD, "v", 1)
	if err != nil {
		t.Fatal(err)
	}
	s.Command("volume", "rename", "v", "w")
	s.Command("volume", "create", "v", "64M")
	description, err := awaitInfo(t, s.NBD, "w")
	if err != nil {
		t.Fatal(err)
	}
	if err := conn.Do(t.Context(), &client.Call{Command: wire.CmdFlush}); err != nil {
		t.Fatalf("the volume was renamed under a client: %v", err)
	}
	if out := s.Command("detach", "w", "--force"); out != "w is detached from gateway up\n" {
		t.Errorf("detach --force: %q", out)
	}
	if err := conn.Do(t.Context(), &client.Call{Command: wire.CmdFlush}); err == nil {
		t.Error("the client that entered by the old name was not cut off")
	}
	uuid := description[len("Firn volume "):]
	process.Until(t, "the volume to be let in again",
		func() bool { conn, err = enterAs(t, s.NBD, uuid, 2); return err == nil })
	if conn.Export().Description != description {
		t.Errorf("entered %q by the UUID of %q", conn.Export().Description, description)
	}
	if _, err := enterAs(t, s.NBD, "00000000-0000-4000-8000-000000000000", 3); err == nil {
		t.Error("a volume that is not there was entered by its UUID")
	}
}

// TestStopWithAClientThatReadsNothing checks that a gateway gives its volumes back and stops
// cleanly even if a client reads no replies.
func TestStopWithAClientThatReadsNothing(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	other := process.Gateway(t, c.etcdURL, c.dir, "gw2")
	c.gateway.Command("volume", "create", "v", "64M")
	ctx, cancel := context.WithTimeout(t.Context(), enterTime)
	defer cancel()
	nc, _, err := client.Enter(ctx, c.gateway.NBD, client.Options{Export: "v"})
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	var requests []byte
	for i := range uint64(64) {
		requests = wire.AppendRequest(requests, wire.SimpleReplies,
			wire.Request{Command: wire.CmdRead, Cookie: i, Length: 32 << 20})
	}
	if _, err := nc.Write(requests); err != nil {
		t.Fatal(err)
	}
	process.Until(t, "the requests to be in flight",
		func() bool { return metric(t, c.gateway, "firn_nbd_in_flight_bytes") > 32<<20 })
	begin := time.Now()
	if err := c.gateway.Stop(); err != nil {
		t.Errorf("stop: %v\n%s", err, c.gateway.Stderr)
	}
	process.Measured(t, "the gateway stopped in %.2f s", time.Since(begin).Seconds())
	if out := other.Command("volume", "show", "v", "--json"); !strings.Contains(out, `"attached_to": ""`) {
		t.Errorf("the volume was not given back:\n%s", out)
	}
}

// TestSessionMovesWhileItsGatewayLives checks that a device can reconnect at another gateway at
// once, although the first gateway still has the old connection and would keep the volume as long
// as that connection lives. The move ends the old connection. It is refused for an older
// incarnation, and while other clients use the volume at its gateway.
func TestSessionMovesWhileItsGatewayLives(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	second := process.Gateway(t, c.etcdURL, c.dir, "gw2")
	c.gateway.Command("volume", "create", "v", "64M")
	enter := func(at *process.Role, incarnation uint64) *client.Conn {
		t.Helper()
		conn, err := enterAs(t, at.NBD, "v", incarnation)
		if err != nil {
			t.Fatalf("incarnation %d at %s: %v", incarnation, at.NBD, err)
		}
		return conn
	}
	write := func(conn *client.Conn, fill byte) error {
		return conn.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: bytes.Repeat([]byte{fill}, 4096)})
	}
	read := func(conn *client.Conn, want byte) {
		t.Helper()
		got := make([]byte, 4096)
		if err := conn.Do(t.Context(), &client.Call{Command: wire.CmdRead, Data: got}); err != nil ||
			got[0] != want || got[4095] != want {
			t.Errorf("read %d, want %d: %v", got[0], want, err)
		}
	}
	old := enter(c.gateway, 10)
	if err := write(old, 1); err != nil {
		t.Fatal(err)
	}
	begin := time.Now()
	moved := enter(second, 11)
	process.Measured(t, "moved to another gateway while the first lives in %.2f s", time.Since(begin).Seconds())
	read(moved, 1)
	if err := write(moved, 2); err != nil {
		t.Fatal(err)
	}
	if err := write(old, 3); err == nil {
		t.Error("the connection to the first gateway takes writes yet")
	}

	// This attempt arrives late: the client has already given it up.
	if _, err := enterAs(t, c.gateway.NBD, "v", 10); err == nil || !strings.Contains(err.Error(), "newer incarnation") {
		t.Errorf("an older incarnation at the first gateway: %v", err)
	}
	read(moved, 2)

	// A client outside the session keeps the volume at its gateway.
	stock, err := client.Dial(t.Context(), second.NBD, client.Options{Export: "v"})
	if err != nil {
		t.Fatal(err)
	}
	defer stock.Close()
	if _, err := enterAs(t, c.gateway.NBD, "v", 12); err == nil ||
		!strings.Contains(err.Error(), `attached to gateway "gw2"`) {
		t.Errorf("with another client at the second gateway: %v", err)
	}
	read(stock, 2)
	read(enter(second, 13), 2)
}
