package seal

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
)

var testKey = keyOf([keyBytes]byte{0xab, 2, 3})

func sealed(t testing.TB, name string, n int) (content, object []byte) {
	content = make([]byte, n)
	rand.NewChaCha8([32]byte{}).Read(content) // never fails
	object, err := testKey.Seal(name, content)
	if err != nil {
		t.Fatal(err)
	}
	return content, object
}

func cut(p []byte, off, n int64) []byte {
	return slices.Clone(p[min(off, int64(len(p))):min(off+n, int64(len(p)))])
}

func read(object []byte, off, n int64) ([]byte, error) {
	from, length := Range(off, n)
	return testKey.Open("a", cut(object, from, length), off, n)
}

func TestRanges(t *testing.T) {
	edges := []int64{0, 1, plainBytes - 1, plainBytes, plainBytes + 1, 2 * plainBytes, 3*plainBytes + 7}
	for i, size := range edges {
		content, object := sealed(t, "a", int(size))
		if got := ContentSize(int64(len(object))); got != size {
			t.Errorf("%d bytes are listed as %d", size, got)
		}
		for _, off := range edges[:i+1] {
			for _, n := range edges {
				if got, err := read(object, off, n); err != nil || !bytes.Equal(got, cut(content, off, n)) {
					t.Errorf("%d bytes at %d of %d: %d, %v", n, off, size, len(got), err)
				}
			}
		}
	}
}

func TestEveryChangeIsFound(t *testing.T) {
	const size = 2 * plainBytes
	content, object := sealed(t, "a", size)
	refused := func(what string, at int, p []byte) {
		if _, err := read(p, 0, size+1); !errors.Is(err, block.Corrupt) {
			t.Fatalf("%s at %d: %v", what, at, err)
		}
	}
	for i := range object {
		refused("cut", i, object[:i])
		object[i] ^= 1 << (i % 8)
		refused("changed", i, object)
		object[i] ^= 1 << (i % 8)
	}
	_, renamed := sealed(t, "b", size)
	_, longer := sealed(t, "a", size+1)
	const s = segmentBytes
	refused("plain", 0, content)
	refused("renamed", 0, renamed)
	refused("extended", 0, append(slices.Clone(object), 0))
	refused("reordered", 0, slices.Concat(object[s:2*s], object[:s], object[2*s:]))
	refused("shortened", s, slices.Concat(object[:s], object[2*s:]))
	refused("spliced", s, slices.Concat(object[:s], longer[s:]))
}

// A retry gives the same bytes. Nothing else shares a key stream, even if it begins alike.
func TestNoKeyStreamIsUsedTwice(t *testing.T) {
	_, first := sealed(t, "a", 100)
	_, again := sealed(t, "a", 100)
	if !bytes.Equal(first, again) {
		t.Error("a retry stores other bytes")
	}
	seen := map[string]bool{}
	for i, name := range []string{"a", "b", "a"} {
		object, _ := testKey.Seal(name, make([]byte, 3*plainBytes+16+i/2))
		for segment := range slices.Chunk(object, segmentBytes) {
			seen[string(segment[headBytes:][:16])] = true
		}
	}
	if len(seen) != 12 {
		t.Errorf("12 segments have %d key streams", len(seen))
	}
}

func TestKeyFiles(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	id, err := CreateFile(path)
	if _, again := CreateFile(path); err != nil || !errors.Is(again, block.Exists) {
		t.Fatal(err, again)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	file, _ := os.ReadFile(path)
	text := string(file)
	digits := strings.Split(text, "\n")[1]
	for _, form := range []string{text, digits, text + text, "\ufeff" + text, strings.ToUpper(text),
		strings.ReplaceAll(text, "\n", "\r\n"), strings.ReplaceAll(text, "\n", "\r"), "\n \"" + digits + "\"\u00a0\n\n",
		digits[:8] + " " + digits[8:16] + "-" + digits[16:] + " # f\xfcr B", text + "\x1a",
		"\xff\xfe" + strings.Join(strings.Split(text, ""), "\x00") + "\x00"} {
		if keys, err := parseKeys([]byte(form)); err != nil || len(keys) != 1 || keys[0].ID() != id {
			t.Errorf("%q: %v", form, err)
		} else if shown := fmt.Sprintf("%x", any(keys)); strings.Contains(shown, digits) {
			t.Errorf("printing a key shows it: %s", shown)
		}
	}
	paths := []string{digits, path + "x", filepath.Dir(path)}
	for i, form := range []string{"", "# nothing", "a passphrase", digits[:62], digits + "00", digits[:63] + "O"} {
		paths = append(paths, fmt.Sprint(path, i))
		if err := os.WriteFile(paths[len(paths)-1], []byte(form), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, path := range paths {
		if _, err := ReadFile(path); !errors.Is(err, block.Invalid) || strings.Contains(err.Error(), digits[:16]) {
			t.Errorf("%s: %v", path, err)
		}
	}
}

// FuzzOpen replaces a part of an object. A read gives what was sealed, or fails.
func FuzzOpen(f *testing.F) {
	content, object := sealed(f, "a", plainBytes+100)
	f.Add(object[:overhead], uint16(segmentBytes), uint16(overhead), uint16(5), uint16(9000))
	f.Add([]byte{}, uint16(0), uint16(0), uint16(plainBytes), uint16(1))
	f.Fuzz(func(t *testing.T, patch []byte, at, drop, off, n uint16) {
		changed := slices.Concat(cut(object, 0, int64(at)), patch, cut(object, int64(at)+int64(drop), 1<<16))
		got, err := read(changed, int64(off), int64(n))
		if err == nil && !bytes.Equal(got, cut(content, int64(off), int64(n))) {
			t.Error("it reads other bytes")
		}
		if _, err := testKey.Unwrap("a", changed); err == nil {
			t.Error("it is taken for a key")
		}
	})
}

func FuzzKeyFile(f *testing.F) {
	f.Add(fmt.Appendf(nil, "# a key\r\n%x\n", *testKey.secret))
	f.Fuzz(func(t *testing.T, file []byte) {
		if keys, err := parseKeys(file); (err == nil) != (len(keys) > 0) || len(keys) > maxFileKeys {
			t.Errorf("%d keys, %v", len(keys), err)
		}
	})
}
