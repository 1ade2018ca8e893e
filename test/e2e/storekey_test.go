//go:build e2e || system || long

package e2e

import (
	"bytes"
	"crypto/rand"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/test/process"
)

// newStoreKey returns the file and the fingerprint of a new key.
func newStoreKey(t *testing.T) (file, fingerprint string) {
	t.Helper()
	file = filepath.Join(t.TempDir(), "store.key")
	return file, strings.Fields(firnSays(t, 0, "KEEP A COPY", "store-key", "new", file))[3]
}

// firnSays checks a command's exit status and its message, and returns its output.
func firnSays(t *testing.T, exit int, text string, args ...string) string {
	t.Helper()
	r := process.Try(t, process.Firn, args...)
	if r.Exit != exit || !strings.Contains(r.Stderr, text) {
		t.Fatalf("%v: want exit %d and %q, got %d: %s%s", args, exit, text, r.Exit, r.Stdout, r.Stderr)
	}
	return r.Stdout
}

// storedObjects returns the files below a folder that nobody is writing to.
func storedObjects(t *testing.T, dir string) map[string][]byte {
	t.Helper()
	all := map[string][]byte{}
	if err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			all[path], err = os.ReadFile(path)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return all
}

func stopRole(t *testing.T, r *process.Role) {
	t.Helper()
	if err := r.Stop(); err != nil {
		t.Fatal(err)
	}
}

// TestStoreKey takes a server from plain stores to encrypted ones, changes the key, and searches the buckets.
func TestStoreKey(t *testing.T) {
	const name = "payroll-of-december"
	dir, s3, data := t.TempDir(), process.S3(t, t.TempDir()), make([]byte, 6<<20)
	plain, url := s3.URL("plain", s3.Addr), s3.URL("sealed", s3.Addr)
	old, oldID := newStoreKey(t)
	key, _ := newStoreKey(t)
	rand.Read(data) // never fails
	if err := os.WriteFile(dir+"/image", data, 0o600); err != nil {
		t.Fatal(err)
	}
	start := func(args ...string) *process.Role {
		return process.Up(t, dir+"/data", append(args, "--ssd-size", "0")...)
	}
	up := start("--tier", plain)
	up.Command("volume", "import", dir+"/image", name)
	up.Command("tier", "now", name)
	up.Command("backup", name, plain)
	firnSays(t, 12, "without encryption", "backup", name, plain, "--store-key", old, "--api", up.API)
	up.Command("backup", "dismiss", name, plain, "--yes")
	firnSays(t, 0, "KEEP A COPY", "backup", name, url, "--store-key", old, "--api", up.API)
	firnSays(t, 12, "no key was given", "backup", name, url, "--full", "--api", up.API)
	if out := process.Try(t, process.Firn, "health", "--api", up.API).Stdout; !strings.Contains(out, "--store-key FILE") {
		t.Errorf("the advice lacks the key: %s", out)
	}
	firnSays(t, 12, oldID, "backup", "prune", url, "--keep", "1d", "--store-key", key, "--api", up.API)
	stopRole(t, up)

	up = start("--tier", url, "--tier-from", plain, "--store-key", old)
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", dir+"/image", up.URI(name))
	process.Until(t, "the new store to get its id", func() bool {
		ids, _ := filepath.Glob(s3.Dir + "/sealed/firn/encrypted.firn/*/store-id") // the pattern is valid
		return len(ids) == 1
	})
	process.Until(t, "the end of the copy", func() bool {
		out := process.Try(t, process.Firn, "health", "--api", up.API).Stdout
		return out != "" && !strings.Contains(out, "--tier-from")
	})
	firnSays(t, 0, "", "store-key", "add", url, key, "--store-key", old)
	firnSays(t, 2, "cannot remove itself", "store-key", "rm", url, oldID, "--store-key", old)
	firnSays(t, 0, "", "store-key", "rm", url, oldID, "--store-key", key)
	stopRole(t, up)

	for file, text := range map[string]string{"": "no key was given", old: "does not open"} {
		up = start("--tier", url, "--store-key", file)
		process.Until(t, "firn health to say: "+text, func() bool {
			out := process.Try(t, process.Firn, "health", "--api", up.API).Stdout
			return slices.ContainsFunc(strings.Split(out, "\n"), func(line string) bool {
				return strings.Contains(line, "object store, as") && strings.Contains(line, text)
			})
		})
		stopRole(t, up)
	}
	up = start("--tier", url, "--store-key", key)
	process.Run(t, "qemu-img", "compare", "-f", "raw", "-F", "raw", dir+"/image", up.URI(name))
	awaitOutput(t, up, "tier fsck", 0)
	stopRole(t, up)

	for _, secret := range [][]byte{[]byte(name), []byte("size_bytes"), []byte("FRNO\x01\x00\x00\x00"),
		[]byte("FRNT\x01\x00\x00\x00"), data[:32], data[5<<20:][:32]} {
		for bucket, want := range map[string]bool{"plain": true, "sealed": false} {
			shows := false
			for path, p := range storedObjects(t, filepath.Join(s3.Dir, bucket, "firn")) {
				shows = shows || bytes.Contains(append(p, path...), secret)
			}
			if shows != want {
				t.Errorf("the %s bucket shows %q: %v", bucket, secret, shows)
			}
		}
	}

	t.Setenv("FIRN_STORE_KEY", key) // as for the timer
	withoutCluster(t, "backup", "verify", url)
	withoutCluster(t, "restore", url, name, "--to", dir+"/restored")
	process.Run(t, "cmp", dir+"/image", dir+"/restored")
	chunks, err := filepath.Glob(s3.Dir + "/sealed/firn/encrypted.firn/volume-*/0/[01]-*")
	if err != nil || len(chunks) != 2 {
		t.Fatalf("the objects of the backup: %v, %v", chunks, err)
	}
	firnSays(t, 0, "", "object", "show", "file://"+chunks[0])
	p := storedObjects(t, chunks[0])[chunks[0]]
	p[1000] ^= 1
	if err := os.WriteFile(chunks[0], p, 0o600); err != nil {
		t.Fatal(err)
	}
	firnSays(t, 11, "1 backup is damaged", "backup", "verify", url, "--api", process.Addr(t))
}
