package tier

import (
	"bytes"
	"slices"
	"sync"
	"testing"

	"firn.io/firn/internal/vfs"
)

// Backups that run at once write the same marks. In an encrypted store, their bytes differ.
func TestDirWithSeveralWritersOfOneName(t *testing.T) {
	const size = 64 << 10
	dir := t.TempDir()
	var writers sync.WaitGroup
	for i := range byte(6) {
		writers.Go(func() {
			b := NewDir(vfs.NewShared(dir), dir)
			for range 20 {
				if err := b.Put(t.Context(), "running/mark", bytes.Repeat([]byte{i}, size)); err != nil {
					t.Error(err)
					return
				}
				p, err := b.Get(t.Context(), "running/mark", 0, size+1)
				if len(p) != size || bytes.Count(p, p[:1]) != size {
					t.Errorf("read %d bytes that no writer has stored: %v", len(p), err)
				}
				if names, err := b.Next(t.Context(), "running/", "", 10); len(names) != 1 {
					t.Errorf("listed %v, %v", names, err)
				}
			}
		})
	}
	writers.Wait()
	if files, err := vfs.NewOS().List(dir + "/running"); !slices.Equal(files, []string{"mark"}) {
		t.Errorf("the folder has %v, %v", files, err)
	}
}

// beforeRename is a file system that calls a function before each rename.
type beforeRename struct {
	vfs.FS
	do func()
}

func (fs beforeRename) Rename(from, to string) error {
	fs.do()
	return fs.FS.Rename(from, to)
}

func TestDirWriterLeavesAnothersFileAlone(t *testing.T) {
	for name, size := range map[string]int{"succeeds": 1, "fills the disk": 2 << 20} {
		fs := withDir(t, vfs.NewSim(1<<20), "/cold")
		b := NewDir(beforeRename{fs, func() {
			if err := NewDir(fs, "/cold").Put(t.Context(), "x", make([]byte, size)); (err == nil) != (size == 1) {
				t.Errorf("the writer that %s: %v", name, err)
			}
		}}, "/cold")
		err := b.Put(t.Context(), "x", []byte("whole"))
		p, _ := b.Get(t.Context(), "x", 0, 100)
		if files, _ := fs.List("/cold"); err != nil || string(p) != "whole" || len(files) != 1 {
			t.Errorf("beside a writer that %s: %q in %v, %v", name, p, files, err)
		}
	}
}

func TestDirDeletesWhatKilledWritersLeft(t *testing.T) {
	fs := withDir(t, vfs.NewSim(0), "/cold")
	for _, file := range []string{"x", "x.tmp", "x~A.tmp", "x~B.tmp", "xy~A.tmp", "x~kept"} {
		if err := vfs.WriteFileAtomic(fs, "/cold/"+file, nil); err != nil {
			t.Fatal(err)
		}
	}
	b := NewDir(fs, "/cold")
	if names, err := b.Next(t.Context(), "", "", 10); !slices.Equal(names, []string{"x", "xy", "x~kept"}) {
		t.Fatalf("listed %v, %v", names, err)
	}
	if err := b.Delete(t.Context(), "x"); err != nil {
		t.Fatal(err)
	}
	if files, err := fs.List("/cold"); !slices.Equal(files, []string{"xy~A.tmp", "x~kept"}) {
		t.Errorf("the folder has %v, %v", files, err)
	}
}
