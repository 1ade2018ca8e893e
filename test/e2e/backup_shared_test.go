//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
	store "firn.io/firn/tier/backup"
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

// TestReleasedPruneSparesHolds: release 0.3.0 deletes nothing of a volume with a shared or a pinned backup, and
// still restores it.
func TestReleasedPruneSparesHolds(t *testing.T) {
	old, dir := process.Released(t, "53edff99"), t.TempDir()
	url, up := "file://"+dir, process.Up(t, t.TempDir())
	s, err := store.Open(url, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	first := map[string]*store.Manifest{}
	for _, volume := range []string{"lent", "pinned", "plain"} {
		up.Command("volume", "create", volume, "4M")
		process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 7 0 1M", up.URI(volume))
		up.Command("backup", volume, url)
		if first[volume], err = s.Find(t.Context(), volume, time.Now().AddDate(1, 0, 0)); err != nil {
			t.Fatal(err)
		}
	}
	up.Command("restore", url, "lent", "--name", "copy")
	up.Command("backup", "copy", url)
	if err := s.Pin(t.Context(), first["pinned"], store.Holder{What: "the standby db"}); err != nil {
		t.Fatal(err)
	}
	for volume, m := range first { // each first backup is replaced, and was removed long ago
		up.Command("backup", volume, url, "--full")
		notes := filepath.Join(dir, "volume-"+m.Volume.String(), "removed")
		if err := os.MkdirAll(notes, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(notes, "20200101T000000Z-"+m.ID.String()), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if r := process.Try(t, old, "backup", "prune", url, "--keep", "1y"); r.Exit == 0 ||
		!strings.Contains(r.Stderr, "use a newer one") {
		t.Errorf("the old prune: exit %d, %s", r.Exit, r.Stderr)
	}
	for volume, m := range first {
		kept := slices.ContainsFunc(backupObjects(t, dir),
			func(name string) bool { return filepath.Base(name) == "0-"+m.ID.String() })
		if kept == (volume == "plain") {
			t.Errorf("the first object of %s is kept: %v", volume, kept)
		}
	}
	up.Command("backup", "prune", url, "--keep", "1y", "--now")
	up.Command("backup", "verify", url)
	process.Run(t, old, "restore", url, "lent", "--to", filepath.Join(t.TempDir(), "lent.raw"))
	rm := []string{"backup", "rm", url, first["pinned"].ID.String(), "--api", up.API}
	for _, args := range [][]string{rm, append(rm, "--unpin")} {
		if r := process.Try(t, process.Firn, args...); (r.Exit == 0) != slices.Contains(args, "--unpin") ||
			!strings.Contains(r.Stderr, "the standby db") {
			t.Errorf("%v: exit %d, %s", args, r.Exit, r.Stderr)
		}
	}
}
