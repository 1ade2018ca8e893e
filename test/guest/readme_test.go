//go:build system || long

package guest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestReadme follows the first screen of README.md like a new user: from an installed firn to a
// mounted file system, on one machine. Then firn is killed and restarted, and programs that write
// to the file system must only wait.
func TestReadme(t *testing.T) {
	const readme = "../../README.md"
	disk := filepath.Join(t.TempDir(), "disk")
	if err := os.WriteFile(disk, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(disk, 8<<30); err != nil {
		t.Fatal(err)
	}
	g := storageGuest(t, Config{MemoryMiB: 1536, Disks: []string{disk},
		Texts: map[string]string{"/bin/sudo": "#!/bin/sh\nexec \"$@\"\n"}})
	g.Run("mkfs.ext4 -q /dev/vda; mkdir /home; mount /dev/vda /home")
	// The guest has firn installed, and no Go.
	start := strings.TrimPrefix(strings.TrimSpace(howtoBlock(t, readme, "go run ./cmd/firn up")), "go run ./cmd/")
	build, use, _ := strings.Cut(howtoBlock(t, readme, "go build ./cmd/firn"), "\n")
	if !strings.HasSuffix(build, "/usr/bin/") || strings.Contains(start, "\n") {
		t.Fatalf("not the line that installs firn and the one that starts it:\n%s\n%s", build, start)
	}
	up := g.Start("cd /home; " + start)
	up.Await("\nready")
	g.Run(use)
	writer := g.Start("set -e; for i in $(seq 30); do dd if=/dev/urandom of=/mnt/$i bs=64k count=4 conv=fsync 2>/dev/null; echo $i is written; done")
	writer.Await("10 is written")
	g.Run("kill -9 $(cat /home/firn-data/firn.pid)")
	up.Wait()
	up = g.Start("cd /home; " + start)
	writer.OK()
	g.Run("sudo umount /mnt && sudo firn detach demo; kill $(cat /home/firn-data/firn.pid)")
	up.OK()
	g.cleanLog()
}
