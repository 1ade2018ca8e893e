//go:build system || long

package e2e

import (
	"bytes"
	"maps"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestReleaseLeavesEncryptedStoreAlone runs the commands and a server of 0.3.0 on an encrypted store.
func TestReleaseLeavesEncryptedStoreAlone(t *testing.T) {
	old, dir := process.Released(t, "53edff99"), t.TempDir()
	url := "file://" + dir
	key, _ := newStoreKey(t)
	up := process.Up(t, t.TempDir(), "--volume", "v=16M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 5M", up.URI("v"))
	up.Command("backup", "v", url, "--store-key", key)
	before := storedObjects(t, dir)
	for _, args := range [][]string{{"backup", "prune", url, "--keep", "1d"}, {"backup", "v", url}} {
		if r := process.Try(t, old, append(args, "--api", up.API)...); !strings.Contains(r.Stderr, "use a newer one") {
			t.Errorf("%v: exit %d, %s", args, r.Exit, r.Stderr)
		}
	}
	server := process.ServeBy(t, old, "up", "--json", "--data", t.TempDir(), "--nbd", process.Addr(t),
		"--api", process.Addr(t), "--http", "", "--capacity", "640M", "--ssd-size", "0", "--tier", url)
	server.Await(server.Stderr, "holds objects of another cluster")
	stopRole(t, server)
	if after := storedObjects(t, dir); !maps.EqualFunc(before, after, bytes.Equal) {
		t.Errorf("the store has changed to %v", slices.Sorted(maps.Keys(after)))
	}
}

// TestJoinNeedsTheStoreKey: a server takes over the cluster's tier, but never its key.
func TestJoinNeedsTheStoreKey(t *testing.T) {
	key, _ := newStoreKey(t)
	lab := newServerLab(t)
	a := lab.machine().up("--tier", "file://"+t.TempDir(), "--store-key", key, "--volume", "v=16M")
	a.io("v", "write -P 7 0 4M")
	a.firn("tier", "now", "v")
	lab.machine().up().refuses("no key was given", "join", strings.TrimSpace(a.firn("invite")))
	a.grow(1, "--store-key", key)[0].io("v", "read -P 7 0 4M")
}
