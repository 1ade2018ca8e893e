//go:build e2e || system || long

package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"firn.io/firn/test/process"
)

func TestOtherLocalUsersNeedGrants(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Fatal("only root can act as another user: run this test as root")
	}
	dir := t.TempDir()
	s, uris := upForLocalUsers(t, dir)
	nobody := func(args ...string) process.Result {
		return process.Try(t, "setpriv",
			append([]string{"--reuid=65534", "--regid=65534", "--clear-groups"}, args...)...)
	}
	want := func(read, write bool) {
		t.Helper()
		for _, uri := range uris {
			r, w := nobody("qemu-io", "-r", "-f", "raw", "-c", "read -P 7 0 4k", uri),
				nobody("qemu-io", "-f", "raw", "-c", "write 4k 4k", uri)
			if (r.Exit == 0) != read || (w.Exit == 0) != write {
				t.Errorf("%s, want %v and %v: %+v, %+v", uri, read, write, r, w)
			}
		}
		// By a relative path, since the folders above the program are closed to that user.
		if r := process.Try(t, "env", "-i", "-C", dir, "setpriv", "--reuid=65534", "./"+filepath.Base(process.Firn),
			"volume", "rm", "db", "--now", "--yes", "--api", s.API); r.Exit != 12 {
			t.Errorf("nobody removes the volume: %+v", r)
		}
	}
	process.Run(t, "install", process.Firn, dir)
	process.Run(t, "chmod", "755", dir)
	want(false, false)
	s.Command("access", "grant", "user:nobody", "read", "db")
	want(true, false)
	s.Command("access", "grant", "group:65534", "use", "db")
	want(true, true)
}
