package image

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
)

// TestCutImages checks that each kind of image opens when it is whole, and not when it ends within its last data.
func TestCutImages(t *testing.T) {
	data, dice := make([]byte, 1<<20), rand.New(rand.NewPCG(1, 2))
	for i := range data[len(data)/2:] {
		data[len(data)/2+i] = byte(dice.IntN(16)) // compresses to about half
	}
	source := filepath.Join(t.TempDir(), "disk.raw")
	if err := os.WriteFile(source, data, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []string{"qcow2", "qcow2 -c", "qcow2 -c -o compression_type=zstd", "qcow2 -o compat=0.10",
		"qcow2 -o extended_l2=on", "qcow2 -o preallocation=metadata", "vmdk", "vmdk -o subformat=streamOptimized", "vdi",
		"vpc"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			args := strings.Fields(kind)
			path := filepath.Join(t.TempDir(), "disk."+strings.Replace(args[0], "vpc", "vhd", 1))
			args = append(append([]string{"convert", "-f", "raw", "-O"}, args...), source, path)
			if out, err := exec.Command("qemu-img", args...).CombinedOutput(); err != nil {
				t.Fatalf("%v: %s", err, out)
			}
			open := func() error {
				from, err := Open(t.Context(), progress.Discard, Input{Path: path})
				if err != nil {
					return err
				}
				return from.Close()
			}
			whole, err := os.ReadFile(path)
			if err := errors.Join(err, open()); err != nil {
				t.Fatal(err)
			}
			if err := os.Truncate(path, int64(len(bytes.TrimRight(whole, "\x00"))-100)); err != nil {
				t.Fatal(err)
			}
			if err := open(); !errors.Is(err, block.Invalid) {
				t.Errorf("a cut image: %v", err)
			}
		})
	}
	if _, err := (formatEvidence{path: "system.img",
		head: []byte("\x3a\xff\x26\xed\x01\x00")}).format(""); err == nil ||
		!strings.Contains(err.Error(), "simg2img") {
		t.Errorf("a sparse image of Android: %v", err)
	}
}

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
