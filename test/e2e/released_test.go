package e2e

import (
	"archive/tar"
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"firn.io/firn/test/process"
)

// TestOpensReleasedData opens data that earlier builds wrote and that every later build must be
// able to open. Each archive is the folder of a `firn up --nodes 3` that was killed. testdata has
// one for each commit that docs/internals/format names. The archive of e341eb7 has disk log 2, index 1 and
// the catalog. That of f09e8f6 has index 2 and, in the folder "cold", objects of cold data. That
// of 55e4ca8 has index 4, and a snapshot whose blocks the volume has overwritten. The archive member1
// is a cluster of one server, at 127.79.0.1, with keys that were made for this test.
func TestOpensReleasedData(t *testing.T) {
	t.Parallel()
	archives, err := filepath.Glob("testdata/*.tar.zst")
	if err != nil || len(archives) == 0 {
		t.Fatalf("no archives: %v", err)
	}
	for _, a := range archives {
		t.Run(filepath.Base(a), func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			unpack(t, a, dir+"/data")
			released(t, dir+"/demo.img", 16<<20, 1, [][2]int{{0, 64}, {1500, 1560}, {4095, 4096}})
			released(t, dir+"/second.img", 12<<20, 2, [][2]int{{100, 140}})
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

// released writes an image with the content of the archives' volumes. In each part, the blocks
// [from, to) have a content that depends on their number. All other blocks are zero.
func released(t *testing.T, path string, size int64, seed int, parts [][2]int) {
	t.Helper()
	p := make([]byte, size)
	for _, part := range parts {
		for b := part[0]; b < part[1]; b++ {
			for i := range 4096 {
				p[b*4096+i] = byte(seed*101 + b*31 + i*7 + i/251)
			}
		}
	}
	if err := os.WriteFile(path, p, 0o644); err != nil {
		t.Fatal(err)
	}
}

// unpack extracts an archive, and writes runs of zeros as holes.
func unpack(t *testing.T, archive, dir string) {
	t.Helper()
	f, err := os.Open(archive)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := zstd.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	defer z.Close()
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		if err == nil {
			path := filepath.Join(dir, filepath.Clean("/"+h.Name))
			if h.Typeflag == tar.TypeDir {
				err = os.MkdirAll(path, 0o755)
			} else {
				err = extract(r, path, h.Size)
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

func extract(r io.Reader, path string, size int64) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := f.Truncate(size); err != nil {
		return err
	}
	buf, zeros := make([]byte, 1<<20), make([]byte, 1<<20)
	for off := int64(0); off < size; {
		n, err := io.ReadFull(r, buf[:min(int64(len(buf)), size-off)])
		if err != nil {
			return err
		}
		if !bytes.Equal(buf[:n], zeros[:n]) {
			if _, err := f.WriteAt(buf[:n], off); err != nil {
				return err
			}
		}
		off += int64(n)
	}
	return nil
}
