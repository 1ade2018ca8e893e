//go:build system || long

package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// TestCopyOfAServer starts a copy of a server's data folder with the same object store, while the
// original is down. Both must notice each other. Then the copy gets its own store, and both have all
// of their data.
func TestCopyOfAServer(t *testing.T) {
	dir := t.TempDir()
	shared, own := "file://"+filepath.Join(dir, "shared"), "file://"+filepath.Join(dir, "own")
	io := func(s *process.Role, commands ...string) {
		t.Helper()
		args := []string{"-f", "raw"}
		for _, c := range commands {
			args = append(args, "-c", c)
		}
		if out := process.Run(t, "qemu-io", append(args, s.URI("v"))...); strings.Contains(out, "failed") {
			t.Fatalf("%v: %s", commands, out)
		}
	}
	says := func(s *process.Role, text string) {
		t.Helper()
		process.Until(t, "health to say: "+text, func() bool {
			return strings.Contains("\n"+process.Try(t, process.Firn, "health", "--api", s.API).Stdout, text)
		})
	}

	original := process.Up(t, filepath.Join(dir, "a"), "--tier", shared, "--tier-after", "never", "--memory", "0",
		"--volume", "v=32M")
	io(original, "write -P 17 0 32M")
	original.Command("tier", "now", "v")
	if err := original.Stop(); err != nil {
		t.Fatal(err)
	}
	process.Run(t, "cp", "-a", filepath.Join(dir, "a"), filepath.Join(dir, "b"))
	copied := process.Up(t, filepath.Join(dir, "b"), "--tier", shared, "--tier-after", "never", "--memory", "0")
	says(copied, "moved or copied from")
	io(copied, "write -P 99 0 8M", "read -P 17 8M 8M")
	original = original.Again()
	says(original, "a copy of this cluster has used the same object store")

	if err := copied.Stop(); err != nil {
		t.Fatal(err)
	}
	copied = copied.As(copied.Program(), "--tier", own, "--tier-from", shared)
	says(copied, "\nhealthy\n") // all objects are copied
	if err := copied.Stop(); err != nil {
		t.Fatal(err)
	}
	original.Command("tier", "claim")
	says(original, "\nhealthy\n")
	io(original, "read -P 17 0 32M")

	copied = copied.As(copied.Program(), "--tier-from", "")
	io(copied, "read -P 99 0 8M", "read -P 17 8M 24M")
	says(copied, "\nhealthy\n")
}
