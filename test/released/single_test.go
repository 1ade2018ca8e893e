//go:build smoke || e2e || system || long

package released

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestOpensReleasedData opens data that builds before 0.4.0 wrote. Each archive is the folder of a
// `firn up --nodes 3` that was killed. The archive of e341eb7 has disk log 2, index 1 and the catalog.
// That of f09e8f6 has index 2 and, in the folder "cold", objects of cold data. That of 55e4ca8 has
// index 4, and a snapshot whose blocks the volume has overwritten. The archive member1 is a cluster of
// one server, at 127.79.0.1, with keys that were made for this test.
func TestOpensReleasedData(t *testing.T) {
	t.Parallel()
	archives, err := filepath.Glob("testdata/*.tar.zst")
	if err != nil || len(archives) == 0 {
		t.Fatalf("no archives: %v", err)
	}
	for _, a := range archives {
		t.Run(filepath.Base(a), func(t *testing.T) {
			t.Parallel()
			if strings.Contains(a, "member1") {
				reserve(t, "127.79.0.1")
			}
			dir := t.TempDir()
			Unpack(t, a, dir+"/data")
			Image(t, dir+"/demo.img", 16<<20, 1, [][2]int{{0, 64}, {1500, 1560}, {4095, 4096}})
			Image(t, dir+"/second.img", 12<<20, 2, [][2]int{{100, 140}})
			check := func(s *process.Role) {
				t.Helper()
				for _, v := range []string{"demo", "second"} {
					process.Run(t, "nbdcopy", s.URI(v), dir+"/out.img")
					process.Run(t, "cmp", dir+"/"+v+".img", dir+"/out.img")
				}
				if strings.Contains(a, "55e4ca8") {
					process.Run(t, "qemu-io", "-r", "-f", "raw", "-c", "read -P 9 0 256k", s.URI("demo@old"))
				}
			}
			var args []string
			if _, err := os.Stat(dir + "/data/cold"); err == nil {
				args = []string{"--tier", "file://" + dir + "/data/cold"}
			}
			s := process.Up(t, dir+"/data", args...)
			check(s)
			process.Run(t, "qemu-io", "-f", "raw", "-c", "write -P 5 1M 1M", s.URI("demo"))
			if err := s.Stop(); err != nil {
				t.Fatal(err)
			}
			s = s.Again()
			process.Run(t, "qemu-io", "-f", "raw", "-c", "read -P 5 1M 1M", s.URI("demo"))
		})
	}
}
