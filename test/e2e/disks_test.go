//go:build e2e || system || long

package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestLargeSectors uses a disk whose sectors are larger than Firn's blocks. The disk does not
// support direct I/O in units of blocks, but must work nevertheless.
func TestLargeSectors(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	mount := mountImage(t, filepath.Join(dir, "small"), 1<<30, 16<<10, "mkfs.xfs", "-q", "-s", "size=16384",
		"-b", "size=16384")
	s := process.Up(t, mount+"/data", "--volume", "v=64M")
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 4k 1M", "-c", "flush", s.URI("v"))
	s.Kill()
	s = s.Again()
	process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 7 4k 1M", "-c", "read -P 0 0 4k", s.URI("v"))
}

// TestCopyOnWrite checks that copy-on-write is turned off for a new disk on btrfs, so that the disk
// can be overwritten many times, and that Firn warns about an older disk that still has it.
func TestCopyOnWrite(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	mount := mountImage(t, filepath.Join(dir, "small"), 1<<30, 512, "mkfs.btrfs", "-q")
	s := process.Up(t, mount+"/data", "--volume", "v=128M")
	if attributes, _, _ := strings.Cut(process.Run(t, "lsattr", "-d", mount+"/data/node-1/log"),
		" "); !strings.Contains(attributes, "C") {
		t.Errorf("copy-on-write is on in a new disk: %s", attributes)
	}
	if h := awaitOutput(t, s, "health", 0); strings.Contains(h, "btrfs") {
		t.Errorf("a new disk: %s", h)
	}
	// With copy-on-write, btrfs keeps so much overwritten data that its file system is full after a
	// third of this job.
	fio(t, s.URI("v"), "--rw=randwrite", "--bsrange=4k-64k", "--size=120M", "--io_size=600M", "--norandommap",
		"--iodepth=32")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	process.Run(t, "chattr", "-C", mount+"/data/node-1/log")
	s = s.Again()
	awaitOutput(t, s, "health", 0, "btrfs copies on write")
}

// TestUpTellsOfAFailedDisk makes the file system of a node fail. `firn up` must say so on the
// terminal without being asked, and name the disk.
func TestUpTellsOfAFailedDisk(t *testing.T) {
	t.Parallel()
	data := t.TempDir()
	disk := mountImage(t, filepath.Join(data, "node-1"), 1<<30, 512, "mkfs.xfs", "-q")
	s := process.Up(t, data, "--volume", "v=64M")
	if told := s.Stderr.String(); strings.Contains(told, "level=") {
		t.Errorf("before the failure it says:\n%s", told)
	}
	process.Run(t, "xfs_io", "-x", "-c", "shutdown", disk)
	process.Launch(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 64k", s.URI("v")) // it is never answered
	s.Await(s.Stderr, `level=ERROR msg="the disk has failed and is not used any more: replace it" node=1`)
	s.Await(s.Stderr, "folder="+disk)
}
