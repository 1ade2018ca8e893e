//go:build e2e || system || long

package e2e

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// exposed returns the files below dir that others can reach and read, and that are large enough to hold a
// block of a volume.
func exposed(t *testing.T, dir string) (files []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := d.Info()
		switch {
		case err != nil:
			return err
		case d.IsDir() && info.Mode()&0o011 == 0:
			return fs.SkipDir
		case !d.IsDir() && info.Mode()&0o044 != 0 && info.Size() >= 4096 && d.Name() != "reserve":
			files = append(files, path)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// TestOthersReadNothing checks disks, caches, cold data and backups: new ones, and those that an older build
// has left readable. Folders that the user has made stay as they are.
func TestOthersReadNothing(t *testing.T) {
	t.Parallel()
	top, img := t.TempDir(), filepath.Join(t.TempDir(), "in.img")
	process.Run(t, "sh", "-ec", `cd "$0"; chmod 755 .; mkdir -m 755 data ssd cold backups backups/other`, top)
	image(t, img, 1<<20, 5)
	for _, made := range []string{"this build", "an older build"} {
		s := process.Up(t, top+"/data", "--volume", "v=8M", "--tier", "file://"+top+"/cold", "--ssd", top+"/ssd",
			"--ssd-size", "64M", "--memory", "64M")
		process.Run(t, "nbdcopy", img, s.URI("v"))
		s.Command("backup", "v", "file://"+top+"/backups")
		s.Command("tier", "now", "v")
		s.Kill()
		if files := exposed(t, top); len(files) > 0 {
			t.Errorf("others can read what %s has made: %v", made, files)
		}
		for _, name := range []string{"data", "cold", "backups", "backups/other"} {
			if info, err := os.Stat(filepath.Join(top, name)); err != nil || info.Mode().Perm() != 0o755 {
				t.Errorf("the user's folder %s was changed: %v, %v", name, info.Mode(), err)
			}
		}
		process.Run(t, "chmod", "-R", "go+rX", top)
	}
}
