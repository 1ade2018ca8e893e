//go:build system || long

package e2e

import (
	"errors"
	"path/filepath"
	"testing"

	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/test/process"
)

// TestGoingBackFromJournals takes a disk with version 5 of the index back to 0.3.0.
func TestGoingBackFromJournals(t *testing.T) {
	old, dir := process.Released(t, "53edff99"), t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	args := process.NodeArgs(t, etcd, 1, "--disk", dir+"/disk=1G")
	n := process.ServeBy(t, old, args...)
	g := process.ServeBy(t, old, process.GatewayArgs(t, etcd, dir, "gw", "--memory", "0")...)
	process.Run(t, old, "volume", "create", "v", "16M", "--replicas", "1", "--api", g.API)
	use := func(n *process.Role, command string) {
		t.Helper()
		process.Run(t, "qemu-io", "-f", "raw", g.URI("v"), "-c", command)
		if err := n.Stop(); err != nil {
			t.Fatal(err)
		}
	}
	use(n, "write -P 7 0 1M")

	// This disk is too small to begin a journal by itself. The entry sets a bit and clears it again.
	store, err := pebblestore.Open(dir+"/disk/index", pebblestore.Options{})
	if err != nil {
		t.Fatal(err)
	}
	b := store.NewBatch()
	b.Set([]byte{0, 0, 0, 0, 1, 5, 0, 0, 0}, []byte{5, 0, 0, 0})
	b.Set([]byte{0, 0, 0, 1, 0x0f, 0, 0, 0, 0, 0, 0, 0, 0}, []byte{1, 1, 0, 0, 0, 1, 0, 0})
	if err := errors.Join(store.Commit(b), store.Flush(), store.Close()); err != nil {
		t.Fatal(err)
	}
	use(n.As(process.Firn), "read -P 7 0 1M")
	refusing := process.Launch(t, old, args...)
	refusing.Await(refusing.Stderr, "this build knows versions up to 4")
	refusing.Kill()
	use(n.As(process.Firn, "--index-journal=false"), "read -P 7 0 1M")
	use(n.As(old), "read -P 7 0 1M")
}
