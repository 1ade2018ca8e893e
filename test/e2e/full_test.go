//go:build e2e || system || long

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// smallFileSystem mounts a file system in memory with the given size in bytes.
func smallFileSystem(t testing.TB, dir string, size int64) string {
	t.Helper()
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	process.Run(t, "mount", "-t", "tmpfs", "-o", fmt.Sprintf("size=%d", size), "tmpfs", dir)
	t.Cleanup(func() {
		if r := process.Try(t, "umount", dir); r.Exit != 0 {
			process.Try(t, "umount", "-l", dir)
			t.Errorf("umount %s: %s", dir, r.Stderr)
		}
	})
	return dir
}

// mib writes, reads and trims whole MiB, and checks them by their stamps.
type mib struct {
	history *stamp.History
	dev     stamp.Device
}

const mibSectors = 1 << 20 / stamp.SectorBytes

func (m mib) write(ctx context.Context, i int64) error {
	p := make([]byte, 1<<20)
	w := m.history.Begin(1, i*mibSectors, mibSectors, p)
	err := m.dev.WriteAt(ctx, p, i<<20)
	if err != nil {
		w.Unknown()
		return err
	}
	w.Acked()
	return nil
}

func (m mib) trim(ctx context.Context, i int64) error {
	w := m.history.Begin(1, i*mibSectors, mibSectors, nil)
	err := m.dev.Trim(ctx, i<<20, 1<<20)
	if err != nil {
		w.Unknown()
		return err
	}
	w.Acked()
	return nil
}

func (m mib) check(ctx context.Context, i int64) error {
	p := make([]byte, 1<<20)
	r := m.history.BeginRead(i * mibSectors)
	if err := m.dev.ReadAt(ctx, p, i<<20); err != nil {
		r.Failed()
		return err
	}
	return r.Check(p)
}

// hog takes all free space of a file system, to the last byte.
func hog(t testing.TB, name string) {
	t.Helper()
	f, err := os.OpenFile(name, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for piece := make([]byte, 1<<20); len(piece) > 0; {
		if _, err := f.Write(piece); errors.Is(err, syscall.ENOSPC) {
			piece = piece[:len(piece)/2]
		} else if err != nil {
			t.Fatal(err)
		}
	}
}

// TestUpInAFullFileSystem lets another program fill the file system of `firn up`, which its etcd
// also uses. Firn keeps running, reports the problem without being asked, and can start again in
// the full file system.
func TestUpInAFullFileSystem(t *testing.T) {
	t.Parallel()
	dir := smallFileSystem(t, filepath.Join(t.TempDir(), "small"), 1<<30)
	s := process.Up(t, filepath.Join(dir, "data"), "--volume", "v=64M", "--log-level", "info")
	libnbd(t, s.URI("v"), "h.pwrite(b'x'*65536, 0)")
	other := filepath.Join(dir, "somebody-else")
	hog(t, other)
	for i := range 3 {
		s.Command("volume", "create", fmt.Sprint("w", i), "1M")
	}
	told := func(what string) {
		t.Helper()
		process.Until(t, "word on the terminal", func() bool { return strings.Contains(s.Stderr.String(), what) })
	}
	told("a disk is filling up")
	awaitOutput(t, s, "health", 0, "its file system has room for")
	if err := os.Remove(other); err != nil {
		t.Fatal(err)
	}
	told("a disk has room again")
	hog(t, other)
	s.Kill()
	hog(t, other)
	s = s.Again()
	libnbd(t, s.URI("v"), "assert bytes(h.pread(65536, 0)) == b'x'*65536")
	s.Command("volume", "rm", "w0", "--now", "--yes")
}
