//go:build e2e || system || long

package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestQuota checks that a client can fill a volume up to its quota and no further. Data that was
// written can still be overwritten, and other volumes are not affected.
func TestQuota(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	image(t, filepath.Join(dir, "image"), 256<<20, 1)
	s := process.Up(t, filepath.Join(dir, "data"), "--volume", "full=1G", "--volume", "other=1G")
	s.Command("volume", "set", "full", "quota=64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 5 512M 8M", s.URI("full"))
	if r := process.Try(t, "nbdcopy", filepath.Join(dir, "image"), s.URI("full")); r.Exit == 0 ||
		!strings.Contains(r.Stderr, "No space") {
		t.Fatalf("an image of 256M fits a quota of 64M: exit %d, %s", r.Exit, r.Stderr)
	}
	process.Run(t, "nbdcopy", filepath.Join(dir, "image"), s.URI("other"))
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 512M 8M", "-c", "read -P 7 512M 8M", s.URI("full"))
	awaitOutput(t, s, "health", 0, "of its quota of 64M")
	s.Command("volume", "set", "full", "quota=none")
	process.Run(t, "nbdcopy", filepath.Join(dir, "image"), s.URI("full"))
}

// TestSnapshotsLeaveTheQuota checks that a volume with a quota takes new data after snapshots have
// kept more than that, and that the list tells what only snapshots hold.
func TestSnapshotsLeaveTheQuota(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--volume", "vm1=1G")
	s.Command("volume", "set", "vm1", "quota=64M")
	for _, day := range []string{"monday", "tuesday", "wednesday"} {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 5 0 40M", s.URI("vm1"))
		s.Command("snapshot", "create", "vm1@"+day)
	}
	process.Until(t, "the list to tell what only snapshots hold", func() bool {
		return strings.Contains(strings.Join(strings.Fields(s.Command("volume", "ls")), " "), "vm1 1G 120M 80M")
	})
	awaitOutput(t, s, "snapshot ls vm1", 0, "keep 80M on the disks")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 6 100M 16M", s.URI("vm1"))
	if out := awaitOutput(t, s, "health", 0); strings.Contains(out, "quota") {
		t.Errorf("56M of 64M are in use, and health says\n%s", out)
	}
}

// TestTrashMakesRoom writes in one burst more than fits beside the trash. No write may be refused.
func TestTrashMakesRoom(t *testing.T) {
	t.Parallel()
	s := process.Up(t, t.TempDir(), "--capacity", "1G", "--ssd-size", "0",
		"--volume", "old=512M", "--volume", "new=512M", "--volume", "blank=1M")
	s.Command("volume", "rm", "blank", "--yes") // frees nothing
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write 0 400M", s.URI("old"))
	process.Until(t, "the volume to be in the trash", func() bool {
		return process.Try(t, process.Firn, "volume", "rm", "old", "--yes", "--api", s.API).Exit == 0
	})
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write 0 400M", s.URI("new"))
	if out := s.Command("trash", "ls"); strings.Contains(out, "old") || !strings.Contains(out, "blank") {
		t.Errorf("the wrong volumes are in the trash:\n%s", out)
	}
}
