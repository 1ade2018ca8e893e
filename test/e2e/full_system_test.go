//go:build system || long

package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"firn.io/firn/nbd/wire"
	"firn.io/firn/test/process"
	"firn.io/firn/test/stamp"
)

// TestFullDisks fills three nodes on small file systems with one volume. The only error at the end
// must be ENOSPC, all acknowledged data must be there, and freed space must be usable again.
func TestFullDisks(t *testing.T) {
	const size = 640 << 20
	ctx := t.Context()
	dir := t.TempDir()
	c := startClusterOf(t, dir, func(i int) []string {
		return []string{"--disk", smallFileSystem(t, filepath.Join(dir, fmt.Sprintf("disk%d", i+1)), size)}
	})
	c.gateway.Command("volume", "create", "v", "4G")
	for _, name := range []string{"unwritten", "removed"} {
		c.gateway.Command("volume", "create", name, "64M")
	}
	process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 1 0 8M", c.gateway.URI("removed"))
	for _, name := range []string{"unwritten", "removed"} {
		c.gateway.Command("volume", "rm", name, "--yes")
	}
	m := mib{stamp.NewHistory([16]byte{}), roam(t, "v", c.gateway.NBD)}

	begin, filled := time.Now(), int64(0)
	for ; ; filled++ {
		if err := m.write(ctx, filled); errors.Is(err, wire.ENOSPC) {
			break
		} else if err != nil {
			t.Fatalf("write of MiB %d: %v", filled, err)
		}
	}
	process.Measured(t, "%d MiB written to file systems of %d MiB until ENOSPC, in %.1f s", filled, size>>20,
		time.Since(begin).Seconds())
	if filled < size>>20/4 || filled > size>>20 {
		t.Errorf("%d MiB could be written", filled)
	}
	process.Until(t, "the end of what the trash has on full disks",
		func() bool { return !strings.Contains(c.gateway.Command("trash", "ls"), "removed.removed") })
	if out := c.gateway.Command("trash", "ls"); !strings.Contains(out, "unwritten") {
		t.Errorf("a volume that frees nothing has left the trash: %s", out)
	}
	for i := range filled {
		if err := m.check(ctx, i); err != nil {
			t.Fatalf("MiB %d of a full disk: %v", i, err)
		}
	}
	for i := range filled / 2 {
		if err := m.trim(ctx, i); err != nil {
			t.Fatalf("trim of MiB %d on a full disk: %v", i, err)
		}
	}
	begin = time.Now()
	for i := range filled / 4 {
		process.Until(t, "room", func() bool {
			err := m.write(ctx, i)
			if err != nil && !errors.Is(err, wire.ENOSPC) {
				t.Fatalf("write of MiB %d after a trim: %v", i, err)
			}
			return err == nil
		})
	}
	process.Measured(t, "half of it trimmed and half of that written again: %.1f s", time.Since(begin).Seconds())

	// A node restarts from a disk that was full. Without one of the others, the data that it holds
	// must still complete the volume.
	if err := c.nodes[0].Stop(); err != nil {
		t.Errorf("stop: %v\n%s", err, c.nodes[0].Stderr.Tail(60))
	}
	c.startNode(0)
	c.awaitCaughtUp(0)
	c.nodes[1].Kill()
	for i := range filled {
		if err := m.check(ctx, i); err != nil {
			t.Fatalf("MiB %d: %v", i, err)
		}
	}
}

// TestFileSystemFilledByOthers lets another program fill the file system of one node's disk to the
// last byte. Writes go on without that disk, and health names it. After a kill, the node starts in the
// full file system. Once the other program's file is gone, it catches up without help.
func TestFileSystemFilledByOthers(t *testing.T) {
	ctx := t.Context()
	dir := t.TempDir()
	mount := smallFileSystem(t, filepath.Join(dir, "small"), 1<<30)
	disks := [3]string{filepath.Join(mount, "disk"), filepath.Join(dir, "disk2"), filepath.Join(dir, "disk3")}
	c := startClusterOf(t, dir, func(i int) []string { return []string{"--disk", disks[i] + "=1G"} })
	c.gateway.Command("volume", "create", "v", "4G")
	m := mib{stamp.NewHistory([16]byte{}), roam(t, "v", c.gateway.NBD)}

	written := int64(0)
	for ; written < 64; written++ {
		if err := m.write(ctx, written); err != nil {
			t.Fatal(err)
		}
	}
	other := filepath.Join(mount, "somebody-else")
	hog(t, other)
	for ; written < 400; written++ {
		if err := m.write(ctx, written); err != nil {
			t.Fatalf("write of MiB %d: %v", written, err)
		}
		hog(t, other) // including space that is freed in the meantime
	}
	awaitOutput(t, c.gateway, "status", 0, "filled the file system of "+disks[0])
	check := func(when string) {
		t.Helper()
		for i := range written {
			if err := m.check(ctx, i); err != nil {
				t.Fatalf("%s: MiB %d: %v", when, i, err)
			}
		}
	}
	check("in a full file system")
	c.nodes[0].Kill()
	hog(t, other)
	begin := time.Now()
	c.startNode(0)
	awaitOutput(t, c.gateway, "status", 0, "filled the file system of "+disks[0])
	if err := m.write(ctx, written); err != nil {
		t.Fatal(err)
	}
	written++
	wrote := time.Now()
	c.gateway.Command("volume", "create", "later", "4G")
	process.Measured(t, "start in a full file system and a write: %v; a new volume: %v", wrote.Sub(begin),
		time.Since(wrote))
	check("after a start in a full file system")
	if err := os.Remove(other); err != nil {
		t.Fatal(err)
	}
	awaitOutput(t, c.gateway, "health", 0, "healthy")
	c.awaitCaughtUp(0)
	c.nodes[2].Kill()
	if err := m.write(ctx, written); err != nil {
		t.Fatal(err)
	}
	written++
	check("after all")
}
