//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/iscsi"
	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// TestChangesThroughAnotherGateway: a volume in use is changed through a gateway that does not have it, wholly or
// not at all, and also when its owner has just died.
func TestChangesThroughAnotherGateway(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node")+"=20G")
	owner, other := process.Gateway(t, etcd, dir, "gw1"), process.Gateway(t, etcd, dir, "gw2")
	owner.Command("volume", "create", "v", "64M")
	c, err := client.Dial(t.Context(), owner.NBD, client.Options{Export: "v"})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Abort()
	type settings struct {
		Size     int64  `json:"size_bytes"`
		Quota    int64  `json:"quota_bytes"`
		ReadOnly bool   `json:"read_only"`
		Owner    string `json:"attached_to"`
	}
	has := func(want settings) {
		t.Helper()
		var got settings
		err := json.Unmarshal([]byte(other.Command("volume", "show", "v", "--json")), &got)
		if err != nil || got != want {
			t.Errorf("the volume has %+v, want %+v: %v", got, want, err)
		}
	}
	refused := func(text string, args ...string) {
		t.Helper()
		r := process.Try(t, process.Firn, append(args, "--api", other.API)...)
		if r.Exit == 0 || !strings.Contains(r.Stderr, text) {
			t.Errorf("%v: exit code %d, want a refusal with %q:\n%s", args, r.Exit, text, r.Stderr)
		}
	}
	write := func() error {
		return c.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: make([]byte, 4096)})
	}

	other.Command("volume", "resize", "v", "128M")
	refused("1 client at gateway gw1", "volume", "resize", "v", "32M", "--shrink")
	refused("replicas", "volume", "set", "v", "quota=1G", "read-only=on", "replicas=3")
	has(settings{128 << 20, 0, false, "gw1"})
	other.Command("volume", "set", "v", "quota=1G", "read-only=on")
	has(settings{128 << 20, 1 << 30, true, "gw1"})
	if write() == nil {
		t.Error("the client writes to a read-only volume")
	}
	other.Command("volume", "set", "v", "quota=2G", "read-only=on")
	has(settings{128 << 20, 2 << 30, true, "gw1"})
	other.Command("volume", "set", "v", "read-only=off")
	other.Command("snapshot", "create", "v@a")
	if err := write(); err != nil {
		t.Errorf("the client has not outlived the changes: %v", err)
	}
	refused("clients at gateway gw1", "volume", "rm", "v", "--yes")

	// The owner keeps a volume for some seconds after a change. That does not stand in the way.
	owner.Command("volume", "create", "idle", "64M")
	owner.Command("volume", "resize", "idle", "128M")
	other.Command("volume", "rm", "idle", "--yes")

	owner.Kill()
	other.Command("volume", "resize", "v", "256M")
	has(settings{256 << 20, 2 << 30, false, "gw2"})
}

// TestNextHostAfterRelease: the gateway that had a released volume lets the next host in at its first attempt.
func TestNextHostAfterRelease(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node")+"=20G")
	portal := process.Addr(t)
	owner, other := process.Gateway(t, etcd, dir, "gw1", "--iscsi", portal), process.Gateway(t, etcd, dir, "gw2")
	owner.Command("volume", "create", "v", "64M")
	last := newHost(t, "first")
	last.mustEnter(owner)
	for i, through := range []*process.Role{owner, other} {
		through.Command("volume", "release", "v", "--yes")
		if _, err := last.enter(owner); err == nil {
			t.Error("the host that was cut off is back")
		}
		last = newHost(t, fmt.Sprint("next", i))
		last.plain = true
		last.mustEnter(owner)
	}
	owner.Command("volume", "release", "v", "--yes")
	c, err := client.Dial(t.Context(), owner.NBD, client.Options{Export: "v"})
	if err != nil {
		t.Fatalf("a client without a session: %v", err)
	}
	defer c.Abort()
	owner.Command("volume", "release", "v", "--yes")
	initiator, err := iscsitest.Dial(t.Context(), portal, "iqn.test:next", iscsi.NamePrefix+"v")
	if err != nil {
		t.Fatalf("an iSCSI initiator: %v", err)
	}
	defer initiator.Close()
	if out := other.Command("volume", "show", "v"); !strings.Contains(out, "gw1") {
		t.Errorf("the initiator's session is not active:\n%s", out)
	}
}
