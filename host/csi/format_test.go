//go:build e2e || system || long

package csi

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"k8s.io/mount-utils"
	"k8s.io/utils/exec"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/testtag"
	"firn.io/firn/test/process"
)

// imageHost formats a file with the real programs, and only pretends to mount it.
type imageHost struct {
	*localHost
	exec.Interface
	t                 *testing.T
	image, fileSystem string
	// killAt, if set, is the system call at which mkfs dies, as strace writes it.
	killAt string
}

func newImageHost(t *testing.T, fileSystem string, bytes int64) *imageHost {
	h := &imageHost{Interface: exec.New(), t: t, image: filepath.Join(t.TempDir(), "image"), fileSystem: fileSystem}
	h.localHost = &localHost{mounts: mount.NewSafeFormatAndMount(mount.NewFakeMounter(nil), h)}
	must(t, errors.Join(os.WriteFile(h.image, nil, 0o600), os.Truncate(h.image, bytes)))
	return h
}

func (h *imageHost) Command(program string, args ...string) exec.Cmd {
	if h.killAt != "" && strings.HasPrefix(program, "mkfs") {
		return h.Interface.Command("strace",
			append([]string{"-o", os.DevNull, "-e", "inject=" + h.killAt + ":signal=KILL", program}, args...)...)
	}
	return h.Interface.Command(program, args...)
}

func (h *imageHost) ensure(killAt string) (made bool, err error) {
	h.killAt = killAt
	return h.ensureFileSystem(h.image, h.fileSystem, false)
}

func (h *imageHost) write(offset int64, p []byte) {
	f, err := os.OpenFile(h.image, os.O_WRONLY, 0)
	must(h.t, err)
	_, err = f.WriteAt(p, offset)
	must(h.t, errors.Join(err, f.Close()))
}

func (h *imageHost) marks() int {
	f, err := os.Open(h.image)
	must(h.t, err)
	defer f.Close()
	marked, _, err := findMarks(f, h.fileSystem)
	must(h.t, err)
	return len(marked)
}

// TestInterruptedMkfs kills mkfs at some of its writes, or in the long variant at more, and at each fsync.
func TestInterruptedMkfs(t *testing.T) {
	for _, c := range []struct {
		fileSystem, check string
		bytes             int64
	}{{"ext4", "e2fsck", 16 << 20}, {"ext4", "e2fsck", 1 << 30}, {"ext3", "e2fsck", 64 << 20},
		{"xfs", "xfs_repair", minXFSBytes}} {
		for _, call := range []string{"pwrite64", "fsync"} {
			for n, killed := 1, true; killed; n++ {
				h, at := newImageHost(t, c.fileSystem, c.bytes), fmt.Sprintf("%s:when=%d", call, n)
				_, err := h.ensure(at)
				if killed = err != nil; killed && !strings.Contains(err.Error(), "killed") || !killed && n == 1 {
					t.Fatalf("%v was not killed at %s: %v", c, at, err)
				}
				must(t, os.Truncate(h.image, c.bytes+unitBytes)) // the claim has grown meanwhile
				if made, err := h.ensure(""); err != nil || made && !killed || h.marks() > 0 {
					t.Fatalf("%v, killed at %s: made %v, %d marks, %v", c, at, made, h.marks(), err)
				}
				process.Run(t, c.check, "-f", "-n", h.image)
				must(t, os.Remove(h.image))
				if call == "pwrite64" && !testtag.Long {
					n *= 5
				} else {
					n += n / 32
				}
			}
		}
	}
}

func TestDataIsNeverFormatted(t *testing.T) {
	files := t.TempDir()
	must(t, os.WriteFile(filepath.Join(files, "only-copy"), []byte("data"), 0o600))
	interrupted := func(h *imageHost) {
		if _, err := h.ensure("pwrite64:when=20"); err == nil || h.marks() == 0 {
			t.Fatalf("%d marks after %v", h.marks(), err)
		}
	}
	finished := func(h *imageHost) { _, err := h.ensure(""); must(t, err) }
	extByHand := func(h *imageHost) { process.Run(t, "mkfs.ext4", "-F", "-E", "nodiscard", "-d", files, h.image) }
	xfsByHand := func(h *imageHost) { process.Run(t, "mkfs.xfs", "-f", "-K", h.image) }
	wiped := func(h *imageHost) { h.write(0, make([]byte, extSuperblockEnd)) }
	raw := func(h *imageHost) { h.write(0, []byte("raw data")) }
	flagged := func(h *imageHost) { h.write(xfsInProgress, []byte{1}) }
	type steps []func(*imageHost)
	for name, c := range map[string]struct {
		fileSystem string
		steps      steps
		refusal    string
	}{
		"raw data":                       {"ext4", steps{raw}, "has data"},
		"raw data after mkfs.ext4":       {"ext4", steps{interrupted, raw}, "has data"},
		"raw data after mkfs.xfs":        {"xfs", steps{interrupted, raw}, "has data"},
		"a lost superblock":              {"ext4", steps{finished, wiped}, "has data"},
		"a damaged superblock":           {"xfs", steps{finished, flagged}, ""},
		"ext4 by hand":                   {"ext4", steps{interrupted, extByHand}, ""},
		"xfs by hand":                    {"xfs", steps{interrupted, xfsByHand}, ""},
		"another file system by hand":    {"xfs", steps{interrupted, extByHand}, "has ext4, not xfs"},
		"ext4 by hand, which is damaged": {"ext4", steps{interrupted, extByHand, wiped}, "has data"},
		"xfs by hand, which is damaged":  {"xfs", steps{interrupted, xfsByHand, wiped}, "has data"},
	} {
		h := newImageHost(t, c.fileSystem, minXFSBytes)
		for _, step := range c.steps {
			step(h)
		}
		if made, err := h.ensure(""); made || err == nil && h.marks() > 0 {
			t.Errorf("%s: made %v, %d marks", name, made, h.marks())
		} else if c.refusal != "" {
			wantKind(t, err, block.Busy, c.refusal)
		}
		must(t, os.Remove(h.image))
	}
	h := newImageHost(t, "ext4", 16<<20)
	wantKind(t, h.Mount(h.image, t.TempDir(), "ext4", []string{"ro"}), block.Busy, "no file system yet")
}

// TestFailedGrowthLeavesNoMount: a repeated call would take the mount of a larger clone for done.
func TestFailedGrowthLeavesNoMount(t *testing.T) {
	h, target := newImageHost(t, "xfs", minXFSBytes), t.TempDir()
	_, err := h.ensure("")
	must(t, err)
	err = h.Mount(h.image, target, "xfs", nil) // xfs_growfs finds no real mount
	if at, _, _ := h.Mounted(target); err == nil || !strings.Contains(err.Error(), "xfs_growfs") || at != "" {
		t.Errorf("%q is mounted after %v", at, err)
	}
}
