package server

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// mounts is a file system in which others are mounted at some folders.
type mounts struct {
	vfs.FS
	at []string
}

func (m mounts) Stat(name string) (vfs.Info, error) {
	info, err := m.FS.Stat(name)
	info.Device = 1
	for i, at := range m.at {
		if name == at || strings.HasPrefix(name, at+"/") {
			info.Device = uint64(i + 2)
		}
	}
	return info, err
}

// TestSSDNotMounted checks that a cache does not move to the file system below its mount point.
func TestSSDNotMounted(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	disk, nvme := vfs.NewOS(), filepath.Join(dir, "nvme")
	if err := os.MkdirAll(nvme+"/firn", 0o755); err != nil {
		t.Fatal(err)
	}
	for name, at := range map[string][]string{"on its own": {nvme}, "below another": {dir, nvme},
		"at the folder": {nvme + "/firn"}} {
		data := filepath.Join(t.TempDir(), "data")
		if err := errors.Join(os.Mkdir(data, 0o755), rememberSSD(mounts{disk, at}, data, nvme+"/firn")); err != nil {
			t.Fatal(err)
		}
		n := ssdNoteOf(disk, data)
		if err := n.mustBeMounted(mounts{disk, at}); err != nil {
			t.Errorf("%s: mounted, and %v", name, err)
		}
		if err := n.mustBeMounted(mounts{disk, at[:len(at)-1]}); err == nil ||
			!strings.Contains(err.Error(), "nothing is mounted at "+at[len(at)-1]) {
			t.Errorf("%s: not mounted, and %v", name, err)
		}
	}
	if err := (ssdNote{}).mustBeMounted(disk); err != nil {
		t.Errorf("without a note: %v", err)
	}
}

// TestBrokenSSD checks that a gateway starts without a cache that has worked before, and is refused
// one that never has.
func TestBrokenSSD(t *testing.T) {
	t.Parallel()
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	defer l.Stop()
	dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
	s := SSDConfig{Dir: dir + "/ssd", Bytes: 64 << 20, Exact: true, data: dir}
	breakIt := func() {
		t.Helper()
		if err := errors.Join(os.RemoveAll(s.Dir), os.WriteFile(s.Dir, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	breakIt()
	if _, _, err := s.open(l, log); block.KindOf(err) != block.Invalid {
		t.Errorf("a file instead of a folder, at the first start: %v", err)
	}
	if err := os.Remove(s.Dir); err != nil {
		t.Fatal(err)
	}
	ssd, trouble, err := s.open(l, log)
	if ssd == nil || trouble != nil || err != nil {
		t.Fatalf("a good folder: %v, %v", trouble, err)
	}
	breakIt()
	if ssd, trouble, err := s.open(l, log); ssd != nil || trouble == nil || err != nil {
		t.Errorf("broken after it has worked: %v, %v", trouble, err)
	}
}
