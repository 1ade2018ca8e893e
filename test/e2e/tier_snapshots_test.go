//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestTierTakesSnapshots moves a volume and its snapshots to the store, and back. What they share is
// uploaded once. A lost object is reported under the name of the snapshot that needs it.
func TestTierTakesSnapshots(t *testing.T) {
	store := filepath.Join(t.TempDir(), "store")
	s := process.Up(t, t.TempDir(), "--tier", "file://"+store, "--tier-after", "never", "--volume", "v=64M")
	io := func(export string, commands ...string) {
		t.Helper()
		args := []string{"-f", "raw", s.URI(export)}
		if strings.Contains(export, "@") {
			args = append(args, "-r")
		}
		for _, c := range commands {
			args = append(args, "-c", c)
		}
		process.Run(t, "qemu-io", args...)
	}
	cool := func(want int64) (objects []string) {
		t.Helper()
		var now struct {
			Cold int64 `json:"cold_bytes"`
			Used int64 `json:"used_bytes"`
		}
		if err := json.Unmarshal([]byte(s.Command("tier", "now", "v", "--json")), &now); err != nil ||
			now.Cold != want || now.Used != 0 {
			t.Fatalf("it ends with %+v, want %d cold bytes: %v", now, want, err)
		}
		objects, err := filepath.Glob(filepath.Join(store, "*/*/*"))
		if err != nil {
			t.Fatal(err)
		}
		return objects
	}
	rename := func(from, to string) {
		t.Helper()
		if err := os.Rename(from, to); err != nil {
			t.Fatal(err)
		}
	}
	read := func() {
		t.Helper()
		io("v@monday", "read -P 1 0 4M")
		io("v@tuesday", "read -P 2 0 1M", "read -P 1 1M 3M")
		io("v", "read -P 3 0 2M", "read -P 1 2M 2M")
	}
	io("v", "write -P 1 0 4M")
	s.Command("snapshot", "create", "v@monday")
	cool(4 << 20)
	io("v", "write -P 2 0 1M")
	s.Command("snapshot", "create", "v@tuesday")
	io("v", "write -P 3 0 2M")
	objects := cool(7 << 20)
	if len(objects) != 3 {
		t.Fatalf("the store has %q", objects)
	}
	read()

	// Only v@tuesday sees the MiB of twos, which is the last object of the node.
	last := slices.IndexFunc(objects, func(o string) bool { return strings.HasSuffix(o, "-3") })
	rename(objects[last], store+".object")
	if r := process.Try(t, process.Firn, "tier", "fsck", "--api", s.API); r.Exit != 11 ||
		!strings.Contains(r.Stdout, "v@tuesday") {
		t.Errorf("fsck without the object of a snapshot: exit %d, %s%s", r.Exit, r.Stdout, r.Stderr)
	}
	rename(store+".object", objects[last])

	s.Command("tier", "recall", "v")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	rename(store, store+".away")
	s = s.Again() // with an empty cache
	read()
}
