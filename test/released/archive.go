package released

import (
	"archive/tar"
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/klauspost/compress/zstd"
)

// Image writes an image with the content of a volume in testdata/*.tar.zst. In each part, the blocks
// [from, to) have a content that depends on their number. All other blocks are zero.
func Image(t testing.TB, path string, size int64, seed int, parts [][2]int) {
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

// Unpack extracts an archive, and writes runs of zeros as holes.
func Unpack(t testing.TB, archive, dir string) {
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
	buf, zeros := make([]byte, 64<<10), make([]byte, 64<<10)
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
