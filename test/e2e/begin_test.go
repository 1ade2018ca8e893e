//go:build e2e || system || long

package e2e

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/test/process"
)

// TestNothingBeginsThatCannotEnd: a revert, a flatten and settings that are refused change nothing (O5). Requests
// that carry a UUID are not redirected by a swap of names (O4).
func TestNothingBeginsThatCannotEnd(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--nodes", "3", "--memory", "0")
	s.Command("volume", "create", "v", "32M", "--replicas", "1")
	qemuIO(t, s.URI("v"), "write -P 1 0 12M")
	s.Command("snapshot", "create", "v@a")
	qemuIO(t, s.URI("v"), "discard 0 12M", "write -P 2 16M 4M")
	onceIdle(t, s, "detach", "v")
	s.Command("volume", "set", "v", "quota=8M")
	wantRefusal(t, s, 7, "`firn volume set v quota=12M`. Nothing was changed", "volume", "revert", "v@a")
	wantRefusal(t, s, 2, "use 1, 3 or 5", "volume", "set", "v", "snapshots=daily:1", "read-only=on", "replicas=2")
	if out := s.Command("snapshot", "ls", "v") + s.Command("volume", "ls"); strings.Count(out, "v@") != 1 ||
		strings.Contains(out, "read-only") {
		t.Errorf("after the refusals:\n%s", out)
	}

	s.Command("volume", "clone", "v@a", "c")
	s.Command("volume", "set", "c", "quota=8M")
	wantRefusal(t, s, 7, "would hold 12M", "volume", "flatten", "c")
	s.Command("volume", "set", "c", "quota=none", "snapshots=daily:1")
	wantRefusal(t, s, 5, "`firn volume set c snapshots=none`", "volume", "flatten", "c")
	s.Command("volume", "set", "c", "snapshots=none")
	s.Command("snapshot", "rm", "c@*")
	s.Command("snapshot", "create", "c@backup-"+block.VolumeID(block.NewUUID()).String())

	conn, err := grpc.NewClient(s.API, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	rpc := api.NewAdminClient(conn)
	c, err := rpc.ShowVolume(t.Context(), &api.ShowVolumeRequest{Name: "c"})
	if err != nil {
		t.Fatal(err)
	}
	s.Command("volume", "rename", "c", "d")
	s.Command("volume", "clone", "v@a", "c")
	for next, size := int64(0), int64(1); next < size; {
		step, err := api.NewSnapshotsClient(conn).FlattenVolume(t.Context(),
			&api.FlattenVolumeRequest{Name: "c", Id: c.Id, From: next})
		if err != nil {
			t.Fatal(err)
		}
		next, size = step.Next, step.Size
	}
	d, err := rpc.ResizeVolume(t.Context(), &api.ResizeVolumeRequest{Name: c.Id, SizeBytes: 64 << 20})
	if err != nil || d.Name != "d" || d.Parent != "" {
		t.Errorf("by its UUID: %v, %v", d, err)
	}

	// All three volumes share their groups.
	set := func(volume, setting, says string) {
		t.Helper()
		r := process.Try(t, process.Firn, "volume", "set", volume, setting, "--api", s.API)
		if r.Exit != 0 || !strings.Contains(r.Stderr, says) {
			t.Fatalf("%s %s: exit %d, %s; want %q", volume, setting, r.Exit, r.Stderr, says)
		}
	}
	set("d", "replicas=3", "include volumes that share groups with d: c, v")
	awaitOutput(t, s, "volume show v", 0, "  3 replicas in shared groups")
	set("c", "replicas=3", "it depends on volumes with fewer replicas: v")
	set("d", "replicas=1", "keep more replicas for other volumes: c")
	set("c", "replicas=1", "keep only the replicas that they are set to: d, v")
	if out := s.Command("volume", "ls"); strings.Contains(out, "shared groups") {
		t.Errorf("after the way back:\n%s", out)
	}
	qemuIO(t, s.URI("d"), "read -P 1 0 12M", "write -P 3 12M 1M")
	qemuIO(t, s.URI("v"), "read -P 0 0 16M", "read -P 2 16M 4M")
}

// TestCloneOfADroppedSnapshot puts etcd back to a copy that lists snapshots which were removed since. They are not
// cloned, and a template takes a new one.
func TestCloneOfADroppedSnapshot(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	etcd, old := filepath.Join(dir, "data", "etcd"), filepath.Join(dir, "old")
	s := process.Up(t, filepath.Join(dir, "data"), "--volume", "t=8M", "--memory", "0")
	restart := func(from, to string) {
		t.Helper()
		if err := cmp.Or(s.Stop(), os.RemoveAll(to)); err != nil {
			t.Fatal(err)
		}
		process.Run(t, "cp", "-a", from, to)
		s = s.Again()
	}
	qemuIO(t, s.URI("t"), "write -P 5 0 8M")
	s.Command("volume", "set", "t", "read-only=on")
	s.Command("snapshot", "create", "t@a")
	s.Command("volume", "clone", "t", "first")
	s.Command("volume", "rm", "first", "--now", "--yes")
	restart(etcd, old)
	s.Command("snapshot", "rm", "t@*")
	process.Until(t, "the groups to drop the snapshots", func() bool {
		return !strings.Contains(s.Command("snapshot", "ls", "t"), "t@") &&
			!strings.Contains(s.Command("volume", "ls"), "snapshot")
	})
	restart(old, etcd)
	wantRefusal(t, s, 3, "t@a cannot be read", "volume", "clone", "t@a", "second")
	s.Command("volume", "clone", "t", "second")
	qemuIO(t, s.URI("second"), "read -P 5 0 8M")
}
