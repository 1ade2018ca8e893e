//go:build e2e || system || long

package e2e

import (
	"net/http"
	"os"
	"strings"
	"testing"

	"firn.io/firn/iscsi/iscsitest"
	"firn.io/firn/test/process"
)

func wantAllOf(t *testing.T, out string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if !strings.Contains(out, text) {
			t.Errorf("%q is not in:\n%s", text, out)
		}
	}
}

// TestNamedStore adds a store whose keys may not delete, and resumes the restore of a cluster from it.
func TestNamedStore(t *testing.T) {
	t.Parallel()
	b := startBackedUp(t)
	b.on("PUT", "probe-", refuse(http.StatusForbidden, "AccessDenied"))
	b.fails(12, "refuses the keys", "store", "add", "far", b.url)
	undo := b.on("DELETE", "", refuse(http.StatusForbidden, "AccessDenied"))
	wantAllOf(t, b.Command("store", "add", "far", b.url, "--json"), `"may_delete": false`)
	undo()
	wantAllOf(t, b.Command("store", "set", "far", "--credentials", "--bandwidth", "1G", "--json"), `"may_delete": true`)
	b.Command("backup", "--all", "far")
	b.fails(2, "firn store ls", "backup", "ls", "near")
	told := b.Command("store", "ls", "--json") + b.Command("audit", "--json") + b.Stderr.String()
	if strings.Contains(told, os.Getenv("AWS_SECRET_ACCESS_KEY")) {
		t.Errorf("a key shows: %s", told)
	}
	b.Command("store", "rm", "far")

	b.Role = process.Up(t, t.TempDir())
	undo = b.on("GET", "/0/2-", refuse(http.StatusForbidden, "AccessDenied"))
	b.fails(12, "did not come back", "restore", b.url, "--all")
	undo()
	process.Until(t, "the client to leave", func() bool {
		return strings.Contains(b.Command("volume", "show", "vm1.part", "--json"), `"clients": 0`)
	})
	wantAllOf(t, b.Command("restore", b.url, "--all"), "restored volume vm1", "firn store add far")
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", b.file, b.URI("vm1"))
}

// TestEveryGatewayTestsAStore needs no node.
func TestEveryGatewayTestsAStore(t *testing.T) {
	t.Parallel()
	_, etcd := process.Etcd(t, t.TempDir())
	first := process.Gateway(t, etcd, t.TempDir(), "gw1")
	process.Gateway(t, etcd, t.TempDir(), "gw2")
	key, _ := newStoreKey(t)
	first.Command("store", "add", "far", "file://"+t.TempDir(), "--store-key", key)
	process.Until(t, "both gateways to pass", func() bool {
		return strings.Contains(first.Command("store", "test", "far"), "gw1, gw2")
	})
}

// TestRestoreAll brings a cluster back from what a policy has described in an encrypted store, and from a plain one.
func TestRestoreAll(t *testing.T) {
	t.Parallel()
	login := iscsitest.Login{Initiator: hostA, Target: iqn + "vms", User: "alice", Secret: "the-secret-of-alice"}
	old, file := upISCSI(t, "--volume", "gone=8M"), t.TempDir()+"/image"
	sealed, plain := "file://"+t.TempDir(), "file://"+t.TempDir()
	key, _ := newStoreKey(t)
	image(t, file, 1<<20, 49)
	old.Command("volume", "import", file, "base", "--template")
	old.Command("volume", "clone", "base", "db")
	old.Command("backup", "--all", sealed, "--store-key", key)
	old.iscsi("", "target", "create", "vms", "--any")
	old.iscsi("", "lun", "add", "vms", "db")
	old.iscsi(login.Secret, "account", "create", "alice")
	old.iscsi("", "account", "assign", "alice", "vms")
	old.Command("volume", "rm", "gone", "--yes")
	old.Command("access", "grant", "chap:alice", "use", "db")
	old.Command("access", "mode", "enforce")
	old.Command("backup", "--all", plain)
	old.Command("store", "add", "far", sealed, "--store-key", key)
	old.Command("volume", "set", "db", "backup=far", "every=1d")
	old.Command("volume", "backup", "db")
	stopRole(t, old.Role)

	s := upISCSI(t)
	s.Command("store", "add", "far", sealed, "--store-key", key)
	wantAllOf(t, s.Command("restore", "far", "--all", "--store-key", key), "restored template base",
		"restored the access mode enforce", "restored the backup policy of db", "not restored: the backup of gone")
	s.mustEnter(login)
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, s.URI("db"))

	s = upISCSI(t)
	wantAllOf(t, s.Command("restore", plain, "--all", "--dry-run"), "would restore volume db")
	wantAllOf(t, process.Try(t, process.Firn, "restore", plain, "--all", "--api", s.API).Stderr, "with --yes")
	wantAllOf(t, s.Command("restore", plain, "--all", "--live", "--yes"), "restored template base", "set-secret alice")
	for _, l := range []iscsitest.Login{login, {Initiator: hostA, Target: iqn + "vms"},
		{Initiator: hostA, Target: iqn + "db"}} {
		if _, err := s.enter(l); err == nil {
			t.Errorf("%s is open to %q", l.Target, l.User)
		}
	}
	s.iscsi(login.Secret, "account", "set-secret", "alice")
	s.mustEnter(login)
	wantAllOf(t, s.Command("restore", plain, "--all"), "nothing was left to restore")
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, s.URI("db"))
}
