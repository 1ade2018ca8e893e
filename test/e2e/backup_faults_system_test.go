//go:build system || long

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestRestoreIntoAFullCluster: the restore says what to do, and resumes once there is room.
func TestRestoreIntoAFullCluster(t *testing.T) {
	t.Parallel()
	url := "file://" + t.TempDir()
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir(), "--capacity", "512M", "--volume", "vm1=1G")}
	var status struct {
		Nodes []struct {
			Disks []struct {
				Room int64 `json:"room_bytes"`
			}
		}
	}
	if err := json.Unmarshal([]byte(b.Command("status", "--json")), &status); err != nil {
		t.Fatal(err)
	}
	mib := status.Nodes[0].Disks[0].Room * 6 / 10 >> 20 // fits once, and not twice
	process.Run(t, "qemu-io", "-f", "raw", "-c", fmt.Sprintf("write -P 7 0 %dM", mib), b.URI("vm1"))
	b.Command("backup", "vm1", url)
	args := []string{"restore", url, "vm1", "--name", "back", "--api", b.API}
	b.fails(7, "the cluster's disks are too full, so make room or add a disk", args...)
	b.Command("volume", "rm", "vm1", "--now", "--yes")
	process.Until(t, "room for the rest", func() bool {
		return process.Try(t, process.Firn, append(args, "--resume")...).Exit == 0
	})
	process.Run(t, "qemu-io", "-f", "raw", "-c", fmt.Sprintf("read -P 7 0 %dM", mib), b.URI("back"))
}

// TestOtherBackupTools runs what docs/reference/backup.md says about other tools.
func TestOtherBackupTools(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	up := process.Up(t, t.TempDir(), "--volume", "small=64M", "--volume", "large=9G")
	host, port, _ := strings.Cut(up.NBD, ":")
	for volume, last := range map[string]string{"small": "60M", "large": "8G"} {
		file := filepath.Join(dir, volume)
		if err := os.WriteFile(file, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct {
			snapshot, context string
			changes           []string
			bytes             int
		}{
			{"@sunday", "", []string{"-c", "write -P 1 1M 9M", "-c", "write -P 2 " + last + " 1M"}, 10 << 20},
			{"@monday", "qemu:dirty-bitmap:sunday", []string{"-c", "write -P 3 " + last + " 64k", "-c", "discard 2M 1M"}, 1088 << 10},
		} {
			process.Run(t, "qemu-io", append(c.changes, "-f", "raw", up.URI(volume))...)
			up.Command("snapshot", "create", volume+c.snapshot)
			out := process.Run(t, "/usr/bin/python3", "-I", "-c", withVirtnbdbackup, host, port, volume+c.snapshot,
				c.context, file)
			if out != fmt.Sprintln(c.bytes) {
				t.Errorf("virtnbdbackup has copied %s bytes of %s%s, want %d", out, volume, c.snapshot, c.bytes)
			}
			process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, up.URI(volume+c.snapshot))
		}
	}
	process.Run(t, "bash", "-euo", "pipefail", "-c", `cd "$1"
export HOME=$1 RESTIC_REPOSITORY=restic RESTIC_PASSWORD=secret BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK=yes
restic init
nbdcopy "$2" - | restic backup --stdin --stdin-filename vm1.raw
restic dump latest vm1.raw | cmp - small
borg init -e none borg
nbdcopy "$2" - | borg create --stdin-name vm1.raw borg::monday -
borg extract --stdout borg::monday | cmp - small`, "bash", dir, up.URI("small@monday"))
}
