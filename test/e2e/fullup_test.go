//go:build e2e || system || long

package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
)

// loopDevice returns a loop device on a new, sparse file.
func loopDevice(t testing.TB, image string, size int64, sector int) string {
	t.Helper()
	if err := errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, size)); err != nil {
		t.Fatal(err)
	}
	device := strings.TrimSpace(process.Run(t, "losetup", "--find", "--show", "--sector-size", fmt.Sprint(sector),
		image))
	t.Cleanup(func() { process.Run(t, "losetup", "--detach", device) })
	return device
}

// mountImage creates a file system in an image file, and mounts it through a loop device with the
// given sector size in bytes.
func mountImage(t testing.TB, dir string, size int64, sector int, mkfs ...string) string {
	t.Helper()
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	device := loopDevice(t, dir+".img", size, sector)
	process.Run(t, mkfs[0], append(mkfs[1:], device)...)
	process.Run(t, "mount", device, dir)
	t.Cleanup(func() {
		if r := process.Try(t, "umount", dir); r.Exit != 0 {
			process.Try(t, "umount", "-l", dir)
			t.Errorf("umount %s: %s", dir, r.Stderr)
		}
	})
	return dir
}

// claimAll allocates all free space of a file system without writing to it.
func claimAll(t testing.TB, name string) {
	t.Helper()
	f, err := os.OpenFile(name, os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		t.Fatal(err)
	}
	for at, piece := info.Size(), int64(256<<20); piece >= 4096; {
		switch err := syscall.Fallocate(int(f.Fd()), 0, at, piece); {
		case err == nil:
			at += piece
		case errors.Is(err, syscall.ENOSPC):
			piece /= 2
		case !errors.Is(err, syscall.EINTR):
			t.Fatal(err)
		}
	}
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
}

// TestFirstUpInAFullFileSystem checks that `firn up` refuses to start for the first time without
// enough room, and reports why. The next start must redo the unfinished work of the first one. Once
// running, Firn must survive a file system that others fill, start again in it, and continue when
// there is room.
func TestFirstUpInAFullFileSystem(t *testing.T) {
	const size = 1 << 30
	kinds := map[string]func(t testing.TB, dir string) string{
		"btrfs": func(t testing.TB, dir string) string { return mountImage(t, dir, size, 512, "mkfs.btrfs", "-q") },
	}
	if long {
		kinds["tmpfs"] = func(t testing.TB, dir string) string { return smallFileSystem(t, dir, size) }
		kinds["ext4"] = func(t testing.TB, dir string) string {
			return mountImage(t, dir, size, 512, "mkfs.ext4", "-q")
		}
	}
	for name, mounted := range kinds {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			mount := mounted(t, filepath.Join(dir, "small"))
			data, other := filepath.Join(mount, "data"), filepath.Join(mount, "somebody-else")
			half := filepath.Join(data, "etcd", "member", "wal")
			if err := errors.Join(os.MkdirAll(half, 0o700),
				os.WriteFile(filepath.Join(half, "0000000000000000-0000000000000000.wal"), nil, 0o600)); err != nil {
				t.Fatal(err)
			}
			claimAll(t, other)
			r := process.Try(t, process.Firn, "up", "--data", data, "--nbd", "127.0.0.1:0", "--api", "127.0.0.1:0",
				"--http", "", "--iscsi", "")
			if r.Exit != 7 || !strings.Contains(r.Stderr, "make room") || strings.Contains(r.Stderr, "goroutine") {
				t.Errorf("a first start without room: exit %d, %s", r.Exit, r.Stderr)
			}
			if err := os.Remove(other); err != nil {
				t.Fatal(err)
			}

			s := process.Up(t, data, "--volume", "v=64M")
			libnbd(t, s.URI("v"), "h.pwrite(b'x'*4096, 0)")
			claimAll(t, other)
			read := "assert bytes(h.pread(4096, 0)) == b'x'*4096"
			for i := range 3 { // each of them changes etcd's database
				process.Try(t, process.Firn, "volume", "create", fmt.Sprint("more", i), "1M", "--api", s.API,
					"--timeout", "1s")
				claimAll(t, other)
			}
			libnbd(t, s.URI("v"), read)
			s.Kill()
			claimAll(t, other)
			s = s.Again()
			libnbd(t, s.URI("v"), read)
			if err := os.Remove(other); err != nil {
				t.Fatal(err)
			}
			s.Command("volume", "create", "after", "1M")
			process.Until(t, "room", func() bool {
				return process.Try(t, "qemu-io", "-f", "raw", "-c", "write 0 1M", s.URI("after")).Exit == 0
			})
		})
	}
}
