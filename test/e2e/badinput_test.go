//go:build e2e || system || long

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// TestTwoNodesWithOneID starts a second process with the id of a running node. It must end with a
// message that names the problem, the reason and the remedy. The first process must keep running.
func TestTwoNodesWithOneID(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "disk"))
	gateway := process.Gateway(t, etcd, dir, "gw1")
	gateway.Command("volume", "create", "v", "1G")
	m := mib{stamp.NewHistory([16]byte{}), roam(t, "v", gateway.NBD)}
	for i, tc := range []struct{ disk, why, act string }{
		{"other", "node 1 is running already", "give this one another"},
		{"disk", "in use by another process", ""},
	} {
		got := process.Try(t, process.Firn, "node", "--id", "1", "--disk", filepath.Join(dir, tc.disk), "--etcd", etcd,
			"--listen", process.Addr(t), "--http", process.Addr(t))
		said := got.Stdout + got.Stderr
		if got.Exit != 5 || !strings.Contains(said, tc.why) || !strings.Contains(said, tc.act) {
			t.Errorf("a second process on %s: exit %d\n%s", tc.disk, got.Exit, said)
		}
		if err := m.write(t.Context(), int64(i)); err != nil {
			t.Fatal(err)
		}
		if err := m.check(t.Context(), int64(i)); err != nil {
			t.Fatal(err)
		}
	}
}

// TestDiskTakenAway removes one of a node's two disks while the cluster is in use. No data may be
// lost. The node must continue with the other disk, report what happened, and not create the disk
// again at its next start.
func TestDiskTakenAway(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	dir := t.TempDir()
	disk := func(i int, letter string) string { return fmt.Sprintf("%s/disk%d%s", dir, i+1, letter) }
	c := startClusterOf(t, dir, func(i int) []string {
		return []string{"--disk", disk(i, "a") + "=1G", "--disk", disk(i, "b") + "=1G"}
	})
	gone := disk(2, "a")
	c.gateway.Command("volume", "create", "v", "1G")
	m := mib{stamp.NewHistory([16]byte{}), roam(t, "v", c.gateway.NBD)}
	for i := range int64(32) {
		if err := m.write(ctx, i); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.RemoveAll(gone); err != nil {
		t.Fatal(err)
	}
	process.Until(t, "the disk is known to be gone", func() bool {
		return strings.Contains(c.gateway.Command("status"), "gone while it was in use")
	})
	for i := range int64(48) {
		if err := m.write(ctx, i); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.nodes[2].Stop(); err != nil {
		t.Errorf("stop: %v\n%s", err, c.nodes[2].Stderr.Tail(60))
	}
	c.startNode(2)
	c.awaitCaughtUp(2)
	if _, err := os.Stat(gone); !os.IsNotExist(err) {
		t.Errorf("the folder was made anew: %v", err)
	}
	c.nodes[0].Kill()
	for i := range int64(48) {
		if err := m.check(ctx, i); err != nil {
			t.Fatalf("MiB %d: %v", i, err)
		}
	}
}
