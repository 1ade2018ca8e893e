//go:build system || long

package e2e

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/test/process"
	store "firn.io/firn/tier/backup"
)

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
