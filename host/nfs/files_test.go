package nfs

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/host/remote"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
)

func TestOnlyOurFileSystemsAreMounted(t *testing.T) {
	empty := must(format(t.Context(), leastBytes))
	defer empty.Close()
	var head [512]byte
	if err := empty.Load(t.Context(), head[:], 0); err != nil {
		t.Fatal(err)
	}
	if bytes, err := readSuperblock("home", head); bytes != leastBytes || err != nil {
		t.Errorf("a new file system: %d bytes, %v", bytes, err)
	}
	copy(head[108:], "database")
	for _, head := range [][512]byte{head, {}} {
		if _, err := readSuperblock("home", head); !errors.Is(err, block.Invalid) {
			t.Errorf("%.4q: %v", head, err)
		}
	}
}

func TestServerAddresses(t *testing.T) {
	s := serverSet{api: remote.Cluster{TLS: &certs.Mutual{}}, addrs: []string{"localhost", "::1", "[::1]", "127.0.0.1:7"}}
	if err := s.open(t.Context(), "home", 0); err != nil ||
		!slices.Equal(s.addrs, []string{"localhost:7420", "[::1]:7420", "[::1]:7420", "127.0.0.1:7"}) {
		t.Errorf("%q, %v", s.addrs, err)
	}
	s = serverSet{api: remote.Cluster{TLS: &certs.Mutual{}}, addrs: []string{"fs1"}}
	if err := s.open(t.Context(), "home", 0); err == nil || !strings.Contains(err.Error(), "--insecure") {
		t.Errorf("another machine without TLS: %v", err)
	}
}

func TestFirstAPIs(t *testing.T) {
	nbd := []string{"gw1:10809", "unix:/run/nbd", "[::1]:10809"}
	if got := firstAPIs("gw1:7", nbd); !slices.Equal(got, []string{"", "[::1]:7"}) {
		t.Errorf("an API on a gateway: %q", got)
	}
	if got := firstAPIs("gw1:7,gw2:7", append(nbd, ":10809")); !slices.Equal(got, []string{""}) {
		t.Errorf("a list of APIs: %q", got)
	}
	if got := firstAPIs("balancer:7", nbd); !slices.Equal(got, []string{""}) {
		t.Errorf("an API elsewhere: %q", got)
	}
}

// TestFolders: a server changes only folders at the top, and follows no link that a host has put there.
func TestFolders(t *testing.T) {
	r, outside := &nfsdRun{top: t.TempDir()}, t.TempDir()
	kept := filepath.Join(outside, "kept")
	if err := errors.Join(os.Mkdir(kept, 0o700), os.Symlink(outside, r.top+"/link"), r.changeDir(controlRequest{Make: "a"}),
		r.changeDir(controlRequest{Make: "a"}), os.Symlink(outside, r.top+"/a/link")); err != nil {
		t.Fatal(err)
	}
	if mode := must(os.Stat(r.top + "/a")).Mode(); mode != os.ModeDir|0o777 {
		t.Errorf("a new folder has the mode %v", mode)
	}
	for _, bad := range []controlRequest{{Make: "link"}, {Remove: "."}, {Remove: SnapshotDir}, {Remove: "link/kept"}} {
		if r.changeDir(bad) == nil {
			t.Errorf("%+v is done", bad)
		}
	}
	for _, name := range []string{"a", "a", "link"} {
		if err := r.changeDir(controlRequest{Remove: name}); err != nil {
			t.Error(err)
		}
	}
	if _, err := os.Stat(kept); err != nil || len(must(os.ReadDir(r.top))) > 0 {
		t.Errorf("something is left at the top, or gone outside: %v", err)
	}
}
