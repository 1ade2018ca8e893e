//go:build smoke || e2e || system || long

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
