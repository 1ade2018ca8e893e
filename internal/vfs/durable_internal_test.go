package vfs

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestDurableWriteSavesOnlyItself(t *testing.T) {
	fs := NewSim(0)
	f, err := NewPool(fs, 0).Open("/f", Create, ClassLog)
	noError(t, errors.Join(err, fs.SyncDir("/")))
	const from, to = 3072, 9216
	for _, b := range []byte("ab") {
		_, err = f.WriteAt(bytes.Repeat([]byte{b}, 3*Align), 0)
		noError(t, err)
	}
	own := bytes.Repeat([]byte("c"), to-from)
	noError(t, WriteDurable(f, [][]byte{own}, from))
	after := func(r *rand.Rand) []byte {
		got, err := ReadFile(fs.Crash(r), "/f", 1<<20)
		noError(t, err)
		return got
	}
	for seed := range uint64(50) {
		if got := after(rand.New(rand.NewPCG(seed, 0))); len(got) < to || !bytes.Equal(got[from:to], own) {
			t.Fatalf("seed %d: the durable write is lost", seed)
		}
	}
	if !bytes.Equal(after(nil), append(make([]byte, from), own...)) {
		t.Error("earlier writes have become durable")
	}
	noError(t, f.Sync())
	if n := bytes.Count(after(nil), []byte("b")); n != 3*Align-len(own) {
		t.Errorf("a later sync saves %d bytes of the earlier write", n)
	}
}

func openWithWay(t *testing.T, fs *OS, name string, flags Flags, way durableWay) File {
	f, err := fs.Open(name, flags, ClassLog)
	noError(t, err)
	t.Cleanup(func() { f.Close() })
	f.(*osFile).way = way
	return f
}

func TestEachWayOfADurableWrite(t *testing.T) {
	for _, way := range []durableWay{bySync, byFlag, byAIO} {
		fs, name := NewOS(), filepath.Join(t.TempDir(), "f")
		f := openWithWay(t, fs, name, Create, way)
		for i, pieces := range []int{1, 3, maxVector + 1} {
			want := bytes.Repeat([]byte{'a' + byte(i), ' '}, pieces)
			noError(t, WriteDurable(f, bytes.SplitAfter(want, []byte(" ")), 5))
			if got, err := os.ReadFile(name); err != nil || !bytes.Equal(got[5:], want) {
				t.Errorf("way %d, %d pieces: read %q, %v", way, pieces, got, err)
			}
		}
		if n := fs.Counts(ClassLog).Syncs; n != 3 {
			t.Errorf("way %d: %d syncs were counted", way, n)
		}
		one := [][]byte{{1}}
		if err := WriteDurable(openWithWay(t, fs, name, ReadOnly, way), one, 0); err == nil || IsNoSpace(err) {
			t.Errorf("way %d, not writable: %v", way, err)
		}
		if err := WriteDurable(openWithWay(t, fs, "/dev/full", 0, way), one, 0); !IsNoSpace(err) {
			t.Errorf("way %d, full: %v", way, err)
		}
	}
}

func TestFUAIsNotTrustedAboveADriveThatIgnoresIt(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, dir := range []string{"nvme0n1/device", "nvme0n1/p1", "md0/slaves", "md0/p1"} {
		noError(t, os.MkdirAll(dir, 0o755))
	}
	noError(t, os.Symlink("../../nvme0n1/p1", "md0/slaves/p1"))
	for model, want := range map[string]bool{"QEMU NVMe Ctrl   \n": true, "Linux\n": false} {
		noError(t, os.WriteFile("nvme0n1/device/model", []byte(model), 0o644))
		for _, dir := range []string{"nvme0n1", "nvme0n1/p1", "md0", "md0/p1"} {
			if ignoresFUA(dir) != want {
				t.Errorf("%s on %q: want %v", dir, model, want)
			}
		}
	}
}

func TestLentDescriptorOutlastsPoolAndClose(t *testing.T) {
	name := filepath.Join(t.TempDir(), "f")
	noError(t, os.WriteFile(name, []byte("abc"), 0o644))
	f, err := NewPool(NewOS(), 0).Open(name, 0, ClassLog)
	noError(t, err)
	l := f.(Lender)
	fd, at, _ := l.Lend(1, 2)
	inner := f.(*pooledFile).lender.(*osFile)
	noError(t, f.Close())
	got := make([]byte, 2)
	if _, err := unix.Pread(fd, got, at); err != nil || string(got) != "bc" {
		t.Errorf("read %q, %v", got, err)
	}
	if _, _, ok := l.Lend(0, 1); ok {
		t.Error("a closed file is lent")
	}
	l.Return(2)
	if _, err := inner.Stat(); !errors.Is(err, os.ErrClosed) {
		t.Errorf("after the last loan: %v", err)
	}
}
