//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// TestRestoreEndsWell restores a huge, sparse volume with a long name, and resumes it after each of its last steps.
func TestRestoreEndsWell(t *testing.T) {
	t.Parallel()
	url, name := "file://"+t.TempDir(), strings.Repeat("v", 63)
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir(), "--volume", name+"=2T")}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 1T 64k", b.URI(name))
	b.Command("volume", "set", name, "quota=1G", "snapshots=daily:7", "read-only=on")
	b.Command("backup", name, url)
	b.fails(4, "there is a volume", "restore", url, name, "--resume")
	b.Command("volume", "rename", name, "old")
	restored := func(name string, args ...string) {
		t.Helper()
		b.Command(append([]string{"restore", url}, args...)...)
		out := b.Command("volume", "show", name, "--json")
		for _, want := range []string{`"quota_bytes": 1073741824`, `"daily:7"`, `"read_only": true`} {
			if !strings.Contains(out, want) {
				t.Errorf("%v: no %s in %s", args, want, out)
			}
		}
		process.Run(t, "qemu-io", "-r", "-f", "raw", "-c", "read -P 7 1T 64k", b.URI(name))
	}
	idle := func(name string) {
		t.Helper()
		process.Until(t, "the client to leave", func() bool {
			return strings.Contains(b.Command("volume", "show", name, "--json"), `"clients": 0`)
		})
	}
	restored(name, name)
	b.Command("volume", "rename", name, "back.part")
	idle("back.part")
	restored("back", name, "--name", "back", "--resume")
	b.Command("volume", "set", "back", "quota=none", "read-only=off")
	idle("back")
	restored("back", name, "--name", "back", "--resume")

	b.Command("volume", "set", "back", "read-only=off")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 8 5G 4k", b.URI("back"))
	idle("back")
	b.fails(4, "with other data", "restore", url, name, "--name", "back", "--resume")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 8 5G 4k", b.URI("back"))
}

// TestRestoreToAPipe reads a backup through standard output, whole and after it has lost an object.
func TestRestoreToAPipe(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	dir := t.TempDir()
	url := "file://" + dir
	up := process.Up(t, t.TempDir(), "--volume", "vm=10M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 120 0 4M", "-c", "write -P 121 9M 1M", up.URI("vm"))
	var made struct{ ID string }
	if err := json.Unmarshal([]byte(up.Command("backup", "vm", url, "--json")), &made); err != nil {
		t.Fatal(err)
	}
	restore := func(args ...string) process.Result {
		return process.Try(t, process.Firn,
			append([]string{"restore", url, "vm", "--to", "-", "--api", up.API}, args...)...)
	}
	rest := strings.Repeat("\x00", 5*mib) + strings.Repeat("y", mib)
	if r := restore("--at", made.ID[:8]); r.Exit != 0 || r.Stdout != strings.Repeat("x", 4*mib)+rest {
		t.Errorf("exit %d, %d bytes: %s", r.Exit, len(r.Stdout), r.Stderr)
	}
	first, err := filepath.Glob(filepath.Join(dir, "volume-*", "0", "0-*"))
	if err != nil || len(first) != 1 || os.Remove(first[0]) != nil {
		t.Fatal(first, err)
	}
	if r := restore(); r.Exit != 11 || !strings.Contains(r.Stderr, "--salvage") {
		t.Errorf("without an object: exit %d: %s", r.Exit, r.Stderr)
	}
	if r := restore("--salvage", "--json"); r.Exit != 11 || r.Stdout != strings.Repeat("\x00", 4*mib)+rest ||
		!strings.Contains(r.Stderr, `"length_bytes": 4194304`) {
		t.Errorf("salvage: exit %d, %d bytes: %s", r.Exit, len(r.Stdout), r.Stderr)
	}
}

// TestRestoreOntoTheLastNode checks that a restore which could not end leaves nothing, and that its advice works.
func TestRestoreOntoTheLastNode(t *testing.T) {
	t.Parallel()
	url := "file://" + t.TempDir()
	_, etcd := process.Etcd(t, t.TempDir())
	var nodes []*process.Role
	for id := range 3 {
		nodes = append(nodes, process.Node(t, etcd, id+1, "--disk", t.TempDir()+"=512M"))
	}
	b := &backedUp{t: t, Role: process.Gateway(t, etcd, t.TempDir(), "g")}
	b.Command("volume", "create", "vm", "8M", "--replicas", "3")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 1M", b.URI("vm"))
	b.Command("backup", "vm", url)
	for _, n := range nodes[1:] {
		n.Signal(syscall.SIGTERM)
	}
	process.Until(t, "two nodes to be down", func() bool { return strings.Count(b.Command("node", "ls"), "down") >= 2 })
	b.fails(6, "add --replicas 1", "restore", url, "vm", "--name", "back")
	b.Command("restore", url, "vm", "--name", "back", "--replicas", "1")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 0 1M", b.URI("back"))
}
