//go:build system || long

package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestVolumesMoveBetweenReleases checks that a gateway of this build and one of an earlier release
// hand volumes to each other, in both directions: for a client that moves, by order of an
// initiator, and by `firn detach`.
func TestVolumesMoveBetweenReleases(t *testing.T) {
	dir := t.TempDir()
	_, etcd := process.Etcd(t, filepath.Join(dir, "etcd"))
	process.Node(t, etcd, 1, "--disk", filepath.Join(dir, "node1")+"=20G")
	var both [2]*process.Role
	for i, program := range []string{process.Released(t, "0ab793a"), process.Firn} {
		both[i] = process.ServeBy(t, program,
			process.GatewayArgs(t, etcd, dir, fmt.Sprint("gw", i+1), "--iscsi", process.Addr(t))...)
	}
	both[0].Command("volume", "create", "v", "64M")

	incarnation := uint64(1)
	for range 2 {
		for _, s := range both {
			if _, err := enterAs(t, s.NBD, "v", incarnation); err != nil {
				t.Fatalf("incarnation %d at %s: %v", incarnation, s.NBD, err)
			}
			incarnation++
		}
	}
	for i, s := range both { // each in turn has a client that stays
		if _, err := enterAs(t, s.NBD, "v", incarnation); err != nil {
			t.Fatal(err)
		}
		incarnation++
		other := both[1-i]
		if r := process.Try(t, process.Firn, "detach", "v", "--api", other.API); r.Exit != 5 ||
			!strings.Contains(r.Stderr, "--force") {
			t.Errorf("detach at the other gateway: exit %d, %s", r.Exit, r.Stderr)
		}
		want := fmt.Sprintf("v is detached from gateway gw%d\n", i+1)
		if out := other.Command("detach", "v", "--force"); out != want {
			t.Errorf("detach --force: %q", out)
		}
	}

	paths := [2]*path{}
	for i, s := range both {
		process.Until(t, "the gateway to admit an initiator", func() bool {
			p, err := enterPath(t, s)
			paths[i] = p
			return err == nil
		})
	}
	for range 2 {
		for i, p := range paths {
			if sense := p.activate(uint16(i + 1)); sense != 0 {
				t.Fatalf("SET TARGET PORT GROUPS at gateway %d: %05x", i+1, sense)
			}
			if paths[i], _ = enterPath(t, both[i]); paths[i] == nil {
				t.Fatal("the initiator cannot log in again")
			}
			if err := paths[i].dev.WriteAt(t.Context(), make([]byte, 4096), 0, 0); err != nil {
				t.Errorf("a write at gateway %d, which has the volume: %v", i+1, err)
			}
		}
	}
}
