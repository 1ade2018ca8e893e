//go:build e2e || system || long

package e2e

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// host connects to volume v as `firn attach` does on a machine of its own.
type host struct {
	t           *testing.T
	name        string
	session     wire.Session
	attachEpoch uint64
	plain       bool // without --exclusive
	others      string
}

func newHost(t *testing.T, name string) *host {
	h := &host{t: t, name: name}
	copy(h.session.ID[:], name)
	return h
}

// enter connects, or connects again.
func (h *host) enter(at *process.Role) (*client.Conn, error) {
	h.t.Helper()
	ctx, cancel := context.WithTimeout(h.t.Context(), enterTime)
	defer cancel()
	h.session.Incarnation++
	c, err := client.Dial(ctx, at.NBD, client.Options{Export: "v", Session: h.session,
		Host: wire.Host{Name: h.name, Exclusive: !h.plain, Tenure: h.attachEpoch}})
	if err == nil {
		h.t.Cleanup(func() { c.Abort() })
		h.attachEpoch, h.others = c.Export().Tenure, c.Export().Others
	}
	return c, err
}

func (h *host) mustEnter(at *process.Role) *client.Conn {
	h.t.Helper()
	c, err := h.enter(at)
	if err != nil {
		h.t.Fatalf("host %s: %v", h.name, err)
	}
	return c
}

// TestExclusiveUse: only the hosts that a volume admits get in, whichever way they come, and a host
// that was replaced never comes back.
func TestExclusiveUse(t *testing.T) {
	t.Parallel()
	dir, portal := t.TempDir(), process.Addr(t)
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node")+"=20G")
	first := process.Gateway(t, etcd, dir, "gw1")
	second := process.Gateway(t, etcd, dir, "gw2", "--iscsi", portal)
	first.Command("volume", "create", "v", "64M")
	write := func(c *client.Conn, fill byte) error {
		return c.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: bytes.Repeat([]byte{fill}, 4096)})
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	refused := func(err error, text string) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want a refusal with %q", err, text)
		}
	}
	replaced := func(err error) {
		t.Helper()
		var refusal *client.OptionError
		if !errors.As(err, &refusal) || refusal.Reply != wire.RepErrReplaced {
			t.Errorf("a host that was replaced gets %v", err)
		}
	}

	a, b, c := newHost(t, "host-a"), newHost(t, "host-b"), newHost(t, "host-c")
	c.plain = true
	atA := a.mustEnter(first)
	must(write(atA, 1))
	for _, gateway := range []*process.Role{first, second} {
		for _, other := range []*host{b, c} {
			_, err := other.enter(gateway)
			refused(err, "exclusively by host host-a")
		}
		_, err := client.Dial(t.Context(), gateway.NBD, client.Options{Export: "v"})
		refused(err, "exclusively by host host-a")
	}
	if _, err := iscsitest.Dial(t.Context(), portal, "iqn.test:d", iscsi.NamePrefix+"v"); err == nil {
		t.Error("an iSCSI initiator gets in")
	}
	if out := second.Command("volume", "ls"); !strings.Contains(out, "exclusive to host-a") {
		t.Errorf("the list does not name the host:\n%s", out)
	}

	// The holder may go to another gateway, and a second host may join it there.
	atA = a.mustEnter(second)
	first.Command("volume", "admit", "v", "host-b")
	atB := b.mustEnter(second)
	if b.others != "host-a" {
		t.Errorf("host-b is told that %q use the volume, too", b.others)
	}
	must(write(atA, 2))
	must(write(atB, 3))
	_, err := c.enter(second)
	refused(err, "exclusively by host host-a and host-b")
	must(atB.Close())
	process.Until(t, "host-b to be struck off", func() bool {
		return !strings.Contains(first.Command("volume", "ls"), "host-b")
	})

	// Host a is cut off, and does not come back, not even when nobody uses the volume any more.
	first.Command("volume", "release", "v", "--yes")
	if err := write(atA, 4); err == nil {
		t.Error("host-a writes on after the release")
	}
	begin := time.Now()
	b.attachEpoch = 0
	atB = b.mustEnter(second)
	process.Measured(t, "attached by another host %.2f s after the release", time.Since(begin).Seconds())
	_, err = a.enter(first)
	replaced(err)
	must(atB.Close())
	process.Until(t, "another host to get in after an orderly end", func() bool {
		_, err = c.enter(first)
		return err == nil
	})
	_, err = a.enter(first)
	replaced(err)

	// A host that is gone has 10 s to come back.
	_, err = b.enter(first)
	replaced(err)
	b.attachEpoch = 0
	_, err = b.enter(first)
	refused(err, "in use by host host-c")
	for _, exclusive := range []bool{true, false} {
		b.plain = !exclusive
		_, err = b.enter(second)
		refused(err, "in use by host-c")
	}
	b.plain = false
	first.Command("volume", "release", "v", "--yes")
	atB = b.mustEnter(first)
	begin = time.Now()
	atB.Abort()
	_, err = a.enter(second)
	replaced(err)
	a.attachEpoch = 0
	process.Until(t, "the place of a host that is gone", func() bool {
		_, err = a.enter(second)
		return err == nil
	})
	if waited := time.Since(begin); waited < 8*time.Second {
		t.Errorf("another host took the place after only %v", waited)
	}
	_, err = b.enter(second)
	replaced(err)
}

// TestMigrationFromAHostThatHasLeft: the source of a migration loses its place also if the gateway never saw it
// leave, so that the next migration is possible.
func TestMigrationFromAHostThatHasLeft(t *testing.T) {
	t.Parallel()
	up := process.Up(t, t.TempDir())
	up.Command("volume", "create", "v", "4M")
	a, b := newHost(t, "host-a"), newHost(t, "host-b")
	a.mustEnter(up)
	up.Command("volume", "admit", "v", "host-b")
	b.mustEnter(up)
	up.Kill()
	up = up.Again()
	process.Until(t, "host-b to connect again", func() bool {
		_, err := b.enter(up)
		return err == nil
	})
	process.Until(t, "host-a to be struck off", func() bool {
		return !strings.Contains(up.Command("volume", "ls"), "host-a")
	})
	up.Command("volume", "admit", "v", "host-c")
	newHost(t, "host-c").mustEnter(up)
}
