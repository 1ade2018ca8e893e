//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestBackupRemove prunes and removes backups by what ls prints. The cluster takes none of them for lost, and in the
// end the store is empty, whether the volume still exists or not.
func TestBackupRemove(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	url := "file://" + dir
	b := &backedUp{t: t, Role: process.Up(t, t.TempDir(), "--volume", "vm1=8M")}
	for _, pattern := range []string{"1", "2", "3"} {
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P "+pattern+" 0 64k", b.URI("vm1"))
		b.Command("backup", "vm1", url)
	}
	var all []struct{ ID, Taken string }
	if err := json.Unmarshal([]byte(b.Command("backup", "ls", url, "--json")), &all); err != nil || len(all) != 3 {
		t.Fatal(all, err)
	}
	b.ends(0, "12 monthly, all of the last day", "backup", "prune", url, "--keep", "12m", "--keep-within", "1d")
	b.ends(0, "would remove vm1", "backup", "prune", url, "--keep", "1y", "--now", "--dry-run")
	b.ends(0, "would remove vm1", "backup", "rm", url, "vm1", "--all", "--dry-run")
	b.ends(2, "or --all", "backup", "rm", url, "vm1")
	b.ends(0, all[2].ID[:8], "backup", "rm", url, all[2].ID[:8])
	b.ends(0, all[0].ID[:8], "backup", "rm", url, "vm1", all[0].Taken)
	if out := b.ends(0, all[1].ID[:8], "backup", "ls", url, "--removed"); strings.Count(out, "vm1") != 1 {
		t.Errorf("ls:\n%s", out)
	}
	b.ends(0, "good", "backup", "verify", url)
	empty := func() {
		t.Helper()
		b.ends(0, "for good", "backup", "rm", url, "vm1", "--all")
		if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
			t.Errorf("the store still has %v: %v", left, err)
		}
		b.warned("")
	}
	empty()
	b.Settled()
	if out := b.Command("snapshot", "ls", "vm1"); strings.Contains(out, "backup-") {
		t.Errorf("a snapshot is left:\n%s", out)
	}
	b.Command("backup", "vm1", url)
	b.Command("volume", "rm", "vm1", "--now", "--yes")
	empty()
}
