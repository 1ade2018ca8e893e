//go:build e2e || system || long

package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
)

// qemuIO runs commands on a disk. It fails if a read finds another pattern.
func qemuIO(t testing.TB, uri string, commands ...string) {
	t.Helper()
	args := []string{"-f", "raw", "-d", "unmap"}
	for _, c := range commands {
		args = append(args, "-c", c)
	}
	process.Run(t, "qemu-io", append(args, uri)...)
}

// wantRefusal runs a command that must fail with that exit code and text.
func wantRefusal(t testing.TB, at *process.Role, exit int, says string, args ...string) {
	t.Helper()
	r := process.Try(t, process.Firn, append(args, "--api", at.API)...)
	if r.Exit != exit || !strings.Contains(r.Stderr, says) {
		t.Errorf("%v: exit %d, %s; want %d and %q", args, r.Exit, r.Stderr, exit, says)
	}
}

// checkClones makes clones of a volume that is in use at one gateway, and uses them at the other one
// and then at the first. A client trims across several chunks, and writes parts of blocks.
func checkClones(t testing.TB, at, other *process.Role) {
	t.Helper()
	do := func(g *process.Role, volume string, commands ...string) {
		t.Helper()
		qemuIO(t, g.URI(volume), commands...)
	}
	at.Command("volume", "create", "image", "64M")
	do(at, "image", "write -P 1 0 32M")
	at.Command("snapshot", "create", "image@v1")
	do(at, "image", "write -P 9 0 1M", "discard 8M 8M")

	out := other.Command("volume", "clone", "image@v1", "copy1")
	if out != "created copy1, 64M, a clone of image@v1\n" {
		t.Errorf("clone: %q", out)
	}
	other.Command("volume", "clone", "image@v1", "copy2", "--size", "128M")
	do(other, "copy1", "read -P 1 0 32M", "read -P 0 32M 32M", "write -P 2 1000 1000", "discard 5M 14M",
		"read -P 1 0 1000")
	for _, g := range []*process.Role{other, at} {
		// A gateway keeps a volume for some seconds after its last client.
		onceIdle(t, other, "detach", "copy1")
		onceIdle(t, other, "detach", "copy2")
		do(g, "copy1", "read -P 1 0 1000", "read -P 2 1000 1000", "read -P 1 2000 2096", "read -P 1 4M 1M",
			"read -P 0 5M 14M", "read -P 1 19M 13M")
		do(g, "copy2", "read -P 1 0 32M", "read -P 0 32M 96M")
	}
	at.Command("volume", "resize", "copy1", "96M")
	do(at, "copy1", "read -P 0 32M 64M")

	if out := at.Command("volume", "show", "copy2", "--json"); !strings.Contains(out, `"parent": "image@v1"`) {
		t.Errorf("show: %s", out)
	}
	if out := at.Command("snapshot", "ls", "image"); !strings.Contains(out, "copy1,copy2") {
		t.Errorf("ls:\n%s", out)
	}
	for _, c := range []struct {
		exit int
		says string
		args []string
	}{
		{5, "image has clones, which would lose data: first remove or flatten copy1, copy2",
			[]string{"volume", "rm", "image", "--yes"}},
		{2, "flatten it first", []string{"volume", "resize", "copy1", "32M", "--shrink", "--force"}},
		{2, "a clone cannot be smaller", []string{"volume", "clone", "image@v1", "three", "--size", "1M"}},
		{2, "is not a snapshot", []string{"volume", "clone", "image", "three"}},
	} {
		wantRefusal(t, at, c.exit, c.says, c.args...)
	}
	if out := at.Command("snapshot", "rm", "image@v1"); out != "removed image@v1; its data stays for 2 clones\n" {
		t.Errorf("rm: %q", out)
	}
	if out := at.Command("snapshot", "ls", "image"); strings.Contains(out, "image@") {
		t.Errorf("ls after rm:\n%s", out)
	}
	at.Command("snapshot", "create", "image@v1")
	onceIdle(t, at, "detach", "copy2")
	do(other, "copy2", "write -P 3 1M 1M") // the other gateway has the volume, and copies
	at.Command("volume", "flatten", "copy2")
	do(other, "copy2", "read -P 1 0 1M", "read -P 3 1M 1M", "read -P 1 2M 30M", "read -P 0 32M 96M")
	at.Command("volume", "rm", "copy1", "--yes", "--now")
	at.Command("snapshot", "rm", "image@v1")
	at.Command("volume", "rm", "image", "--yes", "--now")
	do(other, "copy2", "discard 0 8M", "read -P 0 0 8M", "read -P 1 8M 24M")
}

// TestTemplates uses clones of a template whose data is cold: over iSCSI, with a quota, grown, and
// flattened. Then the template is updated.
func TestTemplates(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	disk, store := filepath.Join(dir, "disk.raw"), filepath.Join(dir, "store")
	image(t, disk, 32<<20, 3)
	if err := os.Mkdir(store, 0o755); err != nil {
		t.Fatal(err)
	}
	s := process.Up(t, filepath.Join(dir, "data"), "--iscsi", process.Addr(t), "--tier", "file://"+store)
	same := func(uri string) {
		t.Helper()
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", disk, uri)
	}
	s.Command("volume", "import", disk, "debian", "--template")
	if out := s.Command("volume", "ls"); !strings.Contains(out, "read-only,template") {
		t.Errorf("ls:\n%s", out)
	}
	conn, err := client.Dial(t.Context(), s.NBD, client.Options{Export: "debian"})
	if err != nil {
		t.Fatal(err)
	}
	err = conn.Do(t.Context(), &client.Call{Command: wire.CmdWrite, Data: make([]byte, 512)})
	if conn.Abort(); !errors.Is(err, wire.EPERM) {
		t.Errorf("a write to a template: %v", err)
	}
	if out := s.Command("tier", "now", "debian", "--json"); !strings.Contains(out, `"used_bytes": 0`) {
		t.Fatalf("the template is not cold: %s", out)
	}

	s.Command("volume", "clone", "debian", "web1")
	s.Command("volume", "clone", "debian", "web2")
	same(s.URI("web2"))
	s.Command("volume", "resize", "web1", "1G")
	web1 := "iscsi://" + s.ISCSI + "/" + iqn + "web1/0"
	qemuIO(t, web1, "write -P 2 1536 1536", "discard 3M 10M", "write -z 20M 512", "write -P 3 512M 1M",
		"read -P 3 512M 1M", "discard 512M 1M")
	same(s.URI("debian"))
	qemuIO(t, disk, "write -P 2 1536 1536", "write -z 3M 10M", "write -z 20M 512")
	same(web1) // the larger one must have zeros beyond the end of the other

	// A quota counts what is written to the clone, not what it reads from the template.
	s.Command("volume", "set", "web1", "quota=16M")
	qemuIO(t, web1, "write -P 4 24M 4M")
	qemuIO(t, disk, "write -P 4 24M 4M")
	large := filepath.Join(dir, "large")
	image(t, large, 256<<20, 4)
	s.Command("volume", "resize", "web2", "256M")
	s.Command("volume", "set", "web2", "quota=16M")
	if r := process.Try(t, "nbdcopy", large, s.URI("web2")); r.Exit == 0 || !strings.Contains(r.Stderr, "No space") {
		t.Errorf("256M fit a quota of 16M: exit %d, %s", r.Exit, r.Stderr)
	}

	s.Command("volume", "set", "debian", "read-only=off")
	wantRefusal(t, s, 2, "not read-only like a template", "volume", "clone", "debian", "web3")
	qemuIO(t, s.URI("debian"), "write -P 9 0 1M")
	s.Command("volume", "set", "debian", "read-only=on")
	s.Command("volume", "clone", "debian", "web3")
	qemuIO(t, s.URI("web3"), "read -P 9 0 1M")
	s.Command("volume", "set", "web1", "quota=none")
	s.Command("volume", "flatten", "web1")
	same(web1)
}

// checkRevert takes a volume back that has grown, and forth again after it has shrunk. Each gateway reads
// it in between, so that it has the other content in its cache.
func checkRevert(t testing.TB, at, other *process.Role) {
	t.Helper()
	at.Command("volume", "create", "vm", "32M", "--quota", "1G")
	qemuIO(t, at.URI("vm"), "write -P 1 0 20M")
	at.Command("snapshot", "create", "vm@monday")
	at.Command("volume", "resize", "vm", "64M")
	qemuIO(t, at.URI("vm"), "write -P 2 1000 1000", "discard 4M 9M", "write -P 2 19M 30M", "read 0 20M")
	settings := func() (out []string) {
		for line := range strings.Lines(at.Command("volume", "show", "vm")) {
			if strings.HasPrefix(line, "id ") || strings.HasPrefix(line, "quota ") || strings.HasPrefix(line, "size ") {
				out = append(out, line)
			}
		}
		return out
	}
	before := settings()

	dev := dialVolume(t, at.NBD, "vm", 1)
	wantRefusal(t, other, 5, "is in use, with 1 client at gateway gw1: first stop", "volume", "revert", "vm@monday")
	dev.abort()
	wantRefusal(t, other, 2, "is not a snapshot", "volume", "revert", "vm")
	wantRefusal(t, other, 3, "has no snapshot", "volume", "revert", "vm@sunday")
	wantRefusal(t, other, 2, "nothing to abandon", "volume", "revert", "--abandon", "--yes", "vm")
	revert := func(to string) (out string) {
		t.Helper()
		process.Until(t, "a revert after the last client has left", func() bool {
			r := process.Try(t, process.Firn, "volume", "revert", to, "--api", other.API)
			if out = r.Stdout; r.Exit != 0 && !strings.Contains(r.Stderr, "is in use") {
				t.Fatalf("revert: exit %d, %s", r.Exit, r.Stderr)
			}
			return r.Exit == 0
		})
		return out
	}
	if out := revert("vm@monday"); !strings.HasSuffix(out, "its previous state is vm@before-revert-2\n") {
		t.Errorf("revert: %q", out)
	}
	qemuIO(t, at.URI("vm"), "read -P 1 0 20M", "read -P 0 20M 44M")
	if now := settings(); len(now) != 3 || !slices.Equal(now, before) {
		t.Errorf("settings were %q, and are %q", before, now)
	}
	at.Command("volume", "resize", "vm", "8M", "--shrink", "--force")
	revert("vm@before-revert-2")
	qemuIO(t, other.URI("vm"), "read -P 1 0 1000", "read -P 2 1000 1000", "read -P 0 4M 9M", "read -P 1 13M 6M",
		"read -P 2 19M 30M", "read -P 0 49M 15M")
	other.Command("volume", "set", "vm", "read-only=on")
	if r := process.Try(t, process.Firn, "volume", "revert", "vm@monday", "--api", other.API); r.Exit == 0 ||
		!strings.Contains(r.Stderr, "read-only=off") {
		t.Errorf("revert of a read-only volume: exit %d, %s", r.Exit, r.Stderr)
	}
}
