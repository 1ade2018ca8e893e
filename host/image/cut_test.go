package image

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
)

// FuzzQcow2End checks that no file makes checkQcow2End panic, or accept a file without a header.
func FuzzQcow2End(f *testing.F) {
	seed := make([]byte, 2048)
	seed[23], seed[39], seed[46], seed[512+6], seed[1024] = 9, 1, 2, 4, 0x40
	f.Add(seed)
	f.Fuzz(func(t *testing.T, p []byte) {
		if err := checkQcow2End(bytes.NewReader(p), int64(len(p))); err == nil && len(p) < 72 {
			t.Errorf("%x is accepted", p)
		}
	})
}

func TestPartName(t *testing.T) {
	seen := map[string]bool{}
	for _, name := range []string{"vm1", strings.Repeat("v", 58), strings.Repeat("v", 59), strings.Repeat("v", 63),
		strings.Repeat("v", 48) + "." + strings.Repeat("w", 14)} {
		part := PartName(name)
		if err := meta.CheckVolumeName(part); err != nil || seen[part] || !strings.HasSuffix(part, PartEnd) ||
			!strings.EqualFold(part, PartName(strings.ToUpper(name))) {
			t.Errorf("%s: %s, %v", name, part, err)
		}
		seen[part] = true
	}
}

func TestFileNames(t *testing.T) {
	for name, advice := range map[string]string{"vm.raw": "", "vm": "", "a.gz/vm.img": "", "vm.2026-12-24": "",
		"vm.QCOW2": "-O qcow2 vm.raw vm.QCOW2", "vm.vhd": "-O vpc", "vm.vhdx": "-O vhdx", "vm.raw.zst": "--to -"} {
		err := CheckFileName(name)
		if (err == nil) != (advice == "") || err != nil && !strings.Contains(err.Error(), advice) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestResumeSkipsHoles resumes a sparse file of 1 TiB that has stray data where the image has none.
func TestResumeSkipsHoles(t *testing.T) {
	const size, data, stray = 1 << 40, 1 << 39, 1 << 30
	sparse := func(text string, off int64) *fileSource {
		f, err := os.Create(filepath.Join(t.TempDir(), "disk"))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })
		if _, err := f.WriteAt([]byte(text), off); errors.Join(err, f.Truncate(size)) != nil {
			t.Fatal("no sparse file")
		}
		return &fileSource{f, size}
	}
	to := rawFile{sparse("stray", stray)}
	c := imageCopy{from: sparse("right", data), to: to, size: size, resumed: true, progress: func(_, all int64) {
		if all > 64<<20 {
			t.Fatalf("%d bytes are compared", all)
		}
	}}
	got := make([]byte, 10)
	err := errors.Join(c.run(t.Context()), to.Read(t.Context(), got[:5], stray), to.Read(t.Context(), got[5:], data))
	if err != nil || string(got) != "\x00\x00\x00\x00\x00right" {
		t.Errorf("%q, %v", got, err)
	}
}
