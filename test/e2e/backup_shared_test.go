//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// backupObjects returns the objects and tables in a folder with backups.
func backupObjects(t *testing.T, dir string) []string {
	t.Helper()
	all, err := filepath.Glob(filepath.Join(dir, "volume-*/0/*"))
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// TestBackupsShare: clones and restored volumes store only what differs, and outlive the backups that they build on.
func TestBackupsShare(t *testing.T) {
	dir, files := t.TempDir(), t.TempDir()
	url, raw := "file://"+dir, filepath.Join(files, "raw")
	up := process.Up(t, t.TempDir())
	change := func(volume string, commands ...string) {
		args := []string{"-f", "raw", up.URI(volume)}
		for _, c := range commands {
			args = append(args, "-c", c)
		}
		process.Run(t, "qemu-io", args...)
	}
	image(t, raw, 16<<20, 5)
	up.Command("volume", "import", raw, "template", "--template")
	up.Command("volume", "clone", "template", "idle")
	up.Command("volume", "clone", "template", "busy", "--size", "24M")
	change("busy", "write -P 7 1M 64k", "discard 4M 4M", "write -z 9M 4608", "write -P 8 20M 4k")
	up.Command("snapshot", "create", "busy@then")
	up.Command("volume", "clone", "busy@then", "branch")
	change("busy", "write -P 9 13M 8k") // so its backup is not what the branch was made from
	up.Command("backup", "--all", url)
	up.Command("restore", url, "busy", "--name", "back")
	change("back", "write -P 6 2M 4k")
	change("busy", "write -P 5 3M 4k")
	up.Command("backup", "back", url)
	up.Command("backup", "busy", url)
	var made []struct {
		Volume string
		Stored int64 `json:"stored_bytes"`
	}
	if err := json.Unmarshal([]byte(up.Command("backup", "ls", url, "--json")), &made); err != nil || len(made) != 6 {
		t.Fatalf("the backups are %v: %v", made, err)
	}
	for _, m := range made {
		if (m.Stored > 128<<10) != (m.Volume == "template") {
			t.Errorf("%s has stored %d bytes", m.Volume, m.Stored)
		}
	}
	for _, volume := range []string{"template", "busy", "idle", "branch", "back"} {
		file := filepath.Join(files, volume+".raw")
		up.Command("restore", url, volume, "--to", file)
		process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", file, up.URI(volume))
		up.Command("backup", "rm", url, volume, "--all", "--yes")
	}
	if left := backupObjects(t, dir); len(left) > 0 {
		t.Errorf("after the last backup has gone, these are left: %v", left)
	}
}

// TestCloneBackupFetchesNothing: a clone's first backup does not read the objects of its template, unless they are
// known to be damaged.
func TestCloneBackupFetchesNothing(t *testing.T) {
	dir, raw := t.TempDir(), filepath.Join(t.TempDir(), "raw")
	url, up := "file://"+dir, process.Up(t, t.TempDir())
	image(t, raw, 4<<20, 5)
	up.Command("volume", "import", raw, "template", "--template")
	up.Command("backup", "template", url)
	object := backupObjects(t, dir)[0]
	p, err := os.ReadFile(object)
	if err == nil {
		err = os.WriteFile(object, make([]byte, len(p)), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, clone := range []string{"unaware", "warned"} {
		up.Command("volume", "clone", "template", clone)
		up.Command("backup", clone, url)
		r := process.Try(t, process.Firn, "backup", "verify", url, "--api", up.API)
		if !strings.Contains(r.Stderr, "2 backups are damaged") {
			t.Errorf("after the backup of %s: %s", clone, r.Stderr)
		}
	}
}
