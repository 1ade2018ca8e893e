//go:build e2e || system || long

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/test/process"
)

// succeeds repeats a command that may find a client which has just left.
func succeeds(t *testing.T, at *process.Role, args ...string) {
	t.Helper()
	process.UntilSeen(t, fmt.Sprint(args), func() (any, bool) {
		r := process.Try(t, process.Firn, append(args, "--api", at.API)...)
		return r, r.Exit == 0
	})
}

// A clone comes back from the object store with its parent, which is in the trash. Then it needs no store.
func TestRecallOfACloneWhoseParentIsInTheTrash(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	data, store := filepath.Join(dir, "data"), filepath.Join(dir, "store")
	s := process.Up(t, data, "--volume", "p=4M", "--tier", "file://"+store, "--tier-after", "never")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 1 0 4M", s.URI("p"))
	for _, command := range []string{"snapshot create p@a", "volume clone p@a c", "snapshot rm p@a", "tier now p",
		"volume rm c --yes", "volume rm p --yes", "trash restore c"} {
		succeeds(t, s, strings.Fields(command)...)
	}
	if out := s.Command("volume", "show", "c", "--json"); strings.Contains(out, `"epoch": 0`) ||
		!strings.Contains(out, `"epoch": `) {
		t.Errorf("the groups of the clone do not know that it has left the trash: %s", out)
	}
	out := strings.Join(strings.Fields(s.Command("tier", "status")), " ")
	if !strings.Contains(out, "(in the trash) 0 4M") || !strings.Contains(out, "all of them 0 4M") {
		t.Errorf("the status leaves the parent out: %s", out)
	}
	if out := s.Command("tier", "recall", "c"); !strings.Contains(out, "so is p.removed-") {
		t.Errorf("recall: %s", out)
	}
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(store); err != nil {
		t.Fatal(err)
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 1 0 4M", process.Up(t, data).URI("c"))
}

// An open snapshot survives a swap of names, and every way to delete its volume at another gateway.
func TestSnapshotWithAClient(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "disk")+"=1G")
	s, other := process.Gateway(t, etcd, dir, "gw1"), process.Gateway(t, etcd, dir, "gw2")
	for i, name := range []string{"a", "b"} {
		s.Command("volume", "create", name, "4M", "--replicas", "1")
		s.Command("snapshot", "create", name+"@1")
		process.Run(t, "qemu-io", "-f", "raw", "-c", fmt.Sprintf("write %dM 1M", i+1), s.URI(name))
		s.Command("snapshot", "create", name+"@2")
	}
	bitmap := func(name string) string {
		return process.Run(t, "nbdinfo", "--map=qemu:dirty-bitmap:1", other.URI(name))
	}
	reader := dialVolume(t, other.NBD, "a@2", 1)
	before := bitmap("a@2")
	for _, names := range [][2]string{{"a", "c"}, {"b", "a"}, {"c", "b"}} {
		s.Command("volume", "rename", names[0], names[1])
	}
	if after := bitmap("b@2"); after != before || bitmap("a@2") == before {
		t.Errorf("the bitmap was\n%sand after a swap of names is\n%s", before, after)
	}
	refused := func(args ...string) {
		t.Helper()
		r := process.Try(t, process.Firn, append(args, "--yes", "--api", s.API)...)
		if r.Exit != 5 || !strings.Contains(r.Stderr, "@2 has ") || !strings.Contains(r.Stderr, "at gateway gw2") {
			t.Fatalf("%v: exit %d, %s", args, r.Exit, r.Stderr)
		}
	}
	refused("volume", "rm", "b", "--now")
	succeeds(t, s, "volume", "rm", "b", "--yes")
	refused("trash", "empty")
	if err := reader.ReadAt(t.Context(), make([]byte, 4096), 1<<20); err != nil {
		t.Error(err)
	}
	reader.abort()
	succeeds(t, s, "trash", "empty", "--yes")
}

// A schedule that cannot take its first snapshot says why, at once and in the cluster's health.
func TestScheduleThatTakesNothing(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "vm=1M")
	conn, err := grpc.NewClient(s.API, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for i := range 128 {
		if _, err := api.NewSnapshotsClient(conn).CreateSnapshot(t.Context(),
			&api.CreateSnapshotRequest{Name: fmt.Sprint("vm@", i)}); err != nil {
			t.Fatal(err)
		}
	}
	const why = "128 snapshots, which is the limit"
	r := process.Try(t, process.Firn, "volume", "set", "vm", "snapshots=hourly:24", "--api", s.API)
	if r.Exit != 0 || !strings.Contains(r.Stderr, why) {
		t.Errorf("exit %d, %s", r.Exit, r.Stderr)
	}
	if out := s.Command("health"); !strings.Contains(out, "hourly snapshot of volume vm is overdue") ||
		!strings.Contains(out, why) {
		t.Errorf("health: %s", out)
	}
}
