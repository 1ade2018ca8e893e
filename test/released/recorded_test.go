//go:build smoke || e2e || system || long

package released

import (
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

// here begins the paths that the script "record" has left in catalogs and notes.
const here = "/proc/self/cwd/"

// inEachRelease runs test for each release, in a folder with the content of its archive.
func inEachRelease(t *testing.T, archive string, test func(*testing.T)) {
	for _, path := range recorded(t, archive) {
		t.Run(filepath.Base(filepath.Dir(path)), func(t *testing.T) {
			dir := t.TempDir()
			Unpack(t, path, dir)
			t.Chdir(dir)
			test(t)
		})
	}
}

// holds compares every byte of an export with an image in the folder "want".
func holds(t *testing.T, s *process.Role, export, image string) {
	t.Helper()
	process.Run(t, "bash", "-o", "pipefail", "-c", `nbdcopy "$0" - | cmp - "$1"`, s.URI(export), "want/"+image)
}

func intact(t *testing.T, s *process.Role, exports ...string) {
	t.Helper()
	for _, export := range exports {
		holds(t, s, export, export)
	}
}

// change runs a command of qemu-io on a volume and on its image.
func change(t *testing.T, s *process.Role, volume, command string) {
	t.Helper()
	for _, target := range []string{s.URI(volume), "want/" + volume} {
		process.Run(t, "qemu-io", "-f", "raw", "-c", command, target)
	}
}

func stop(t *testing.T, s *process.Role) {
	t.Helper()
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
}
