//go:build system || long

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestExpendableSnapshotsMakeRoom takes more snapshots than the disk holds. The oldest ones go, with a
// warning, and the volume can still be written over.
func TestExpendableSnapshotsMakeRoom(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--capacity", "1G", "--volume", "vm1=100M")
	write := func() bool {
		return process.Try(t, "qemu-io", "-f", "raw", "-c", "write -P 5 0 32M", s.URI("vm1")).Exit == 0
	}
	write()
	s.Command("snapshot", "create", "vm1@kept")
	s.Command("snapshot", "create", "--expendable", "vm1@same") // frees nothing, as long as the other one stays
	taken, told := 0, false
	process.Until(t, "the oldest snapshot to go, with a warning", func() bool {
		if write() { // otherwise there is no room at the moment
			s.Command("snapshot", "create", "--expendable", fmt.Sprint("vm1@", taken))
			taken++
		}
		health := process.Try(t, process.Firn, "health", "--api", s.API).Stdout
		told = told || strings.Contains(health, "expendable snapshots are removed, oldest first: vm1@")
		return told && !strings.Contains(s.Command("snapshot", "ls", "vm1"), "vm1@0 ")
	})
	process.Until(t, "the volume to be written over", write)
	if out := s.Command("snapshot", "ls", "vm1"); !strings.Contains(out, "vm1@kept ") ||
		!strings.Contains(out, "vm1@same ") ||
		!strings.Contains(out, fmt.Sprintf("vm1@%d ", taken-1)) {
		t.Errorf("of 2 + %d snapshots, these are left:\n%s", taken, out)
	}
}

// TestTierTakesWhatDisksDoNotHold writes more than the disk holds. No write may be refused, because
// the oldest data moves to the object store long before --tier-after.
func TestTierTakesWhatDisksDoNotHold(t *testing.T) {
	t.Parallel()
	const bytes = 800 << 20
	dir := t.TempDir()
	image(t, filepath.Join(dir, "image"), bytes, 2)
	if err := os.Mkdir(filepath.Join(dir, "store"), 0o755); err != nil {
		t.Fatal(err)
	}
	s := process.Up(t, filepath.Join(dir, "data"), "--capacity", "512M",
		"--tier", "file://"+filepath.Join(dir, "store"), "--volume", "v=800M")
	process.Run(t, "nbdcopy", filepath.Join(dir, "image"), s.URI("v"))
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", filepath.Join(dir, "image"), s.URI("v"))
}
