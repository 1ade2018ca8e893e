package pebblestore_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"firn.io/firn/cluster/index/pebblestore"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/internal/vfs/pebblefs"
)

// pairs is the number of keys and values that each put writes, 64 KiB in total.
const pairs = 64

func keyOf(round, i int) []byte { return fmt.Appendf(nil, "round %05d, %05d", round, i) }

// valueOf returns a value that does not compress.
func valueOf(round, i int) []byte {
	p := make([]byte, 1<<10)
	rand.NewChaCha8([32]byte{byte(round), byte(round >> 8), byte(i)}).Read(p)
	return p
}

// fullRig is a store in a simulated file system that others can fill.
type fullRig struct {
	t       *testing.T
	fs      *vfs.Sim
	reserve *vfs.Reserve
	*pebblestore.Store
}

func newFullRig(t *testing.T) *fullRig {
	t.Helper()
	g := &fullRig{t: t, fs: vfs.NewSim(0)}
	if err := g.fs.MkdirAll("/disk/index"); err != nil {
		t.Fatal(err)
	}
	g.open()
	if err := g.reserve.Fill(); err != nil {
		t.Fatal(err)
	}
	return g
}

func (g *fullRig) tryOpen() (err error) {
	if g.reserve, err = vfs.OpenReserve(g.fs, "/disk", 1<<20); err != nil {
		g.t.Fatal(err)
	}
	g.Store, err = pebblestore.Open("/disk/index",
		pebblestore.Options{FS: pebblefs.New(g.fs, vfs.ClassIndex), Reserve: g.reserve, MemTableBytes: 256 << 10,
			CacheBytes: 1 << 20})
	return err
}

func (g *fullRig) open() {
	g.t.Helper()
	if err := g.tryOpen(); err != nil {
		g.t.Fatal(err)
	}
}

func (g *fullRig) put(round int) {
	g.t.Helper()
	b := g.NewBatch()
	for i := range pairs {
		b.Set(keyOf(round, i), valueOf(round, i))
	}
	if err := g.Commit(b); err != nil {
		g.t.Fatal(err)
	}
}

// want checks that the store has what put wrote in a round.
func (g *fullRig) want(round int) {
	g.t.Helper()
	s := g.Snapshot()
	defer s.Close()
	for i := range pairs {
		got, ok, err := s.Get(nil, keyOf(round, i))
		if err != nil || !ok || !bytes.Equal(got, valueOf(round, i)) {
			g.t.Fatalf("round %d, %d: %d bytes, %v, %v", round, i, len(got), ok, err)
		}
	}
}

// fill uses up all free space in the file system.
func (g *fullRig) fill() {
	sp, err := g.fs.Space("/")
	if err != nil {
		g.t.Fatal(err)
	}
	g.fs.SetCapacity(1<<50 - sp.FreeBytes)
}

// TestFullFileSystem checks that a store survives when others fill its file system. It first uses
// its reserve, and then flushes wait. Reads continue, and the store can start with what is left of
// the reserve. Once there is room again, everything continues.
func TestFullFileSystem(t *testing.T) {
	t.Parallel()
	g := newFullRig(t)
	g.put(0)
	if err := g.Flush(); err != nil {
		t.Fatal(err)
	}
	g.fill()
	round := 0
	for !g.reserve.Stuck() {
		if round++; round > 200 {
			t.Fatal("the reserve has no end")
		}
		g.put(round)
		if err := g.Flush(); err != nil && !errors.Is(err, block.NoSpace) {
			t.Fatalf("flush in a full file system: %v", err)
		}
	}
	if round < 3 {
		t.Errorf("the reserve of %d bytes was used up by %d flushes", 1<<20, round)
	}
	if !g.reserve.Short() || g.reserve.Held() == 0 {
		t.Errorf("short %v, %d bytes are left to the next start", g.reserve.Short(), g.reserve.Held())
	}
	g.want(round) // from memory
	if err := g.Flush(); !errors.Is(err, block.NoSpace) {
		t.Errorf("another flush: %v", err)
	}

	// Open the store while the file system is still full: flushed data must be there.
	if err := g.Close(); err != nil {
		t.Fatal(err)
	}
	g.open()
	g.want(0)
	for at := 1; g.holds(at); at++ {
		g.want(at)
	}
	g.put(round + 1)

	// With room again, the waiting flush must end by itself, and the reserve must fill up.
	g.fs.SetCapacity(0)
	for g.Flush() != nil {
		g.reserve.Retry()
	}
	g.reserve.Retry()
	if g.reserve.Short() || g.reserve.Held() != 1<<20 {
		t.Errorf("short %v, %d bytes held back when there is room", g.reserve.Short(), g.reserve.Held())
	}
	if err := g.Close(); err != nil {
		t.Fatal(err)
	}
	g.open()
	g.want(round + 1)
	if err := g.Close(); err != nil {
		t.Fatal(err)
	}
}

// holds reports whether the store has the data of a round.
func (g *fullRig) holds(round int) bool {
	s := g.Snapshot()
	defer s.Close()
	_, ok, err := s.Get(nil, keyOf(round, 0))
	if err != nil {
		g.t.Fatal(err)
	}
	return ok
}

// TestFailedWriteIsFinal checks that the store fails after any failed write or sync (L8), even one
// of a manifest, and that the process continues.
func TestFailedWriteIsFinal(t *testing.T) {
	t.Parallel()
	broken := errors.New("input/output error")
	for _, tc := range []struct {
		name string
		op   vfs.Op
		file string
	}{
		{"sync of a table", vfs.OpSync, ".sst"},
		{"write of a table", vfs.OpWrite, ".sst"},
		{"sync of the manifest", vfs.OpSync, "MANIFEST"},
		{"write of the manifest", vfs.OpWrite, "MANIFEST"},
		{"sync of the folder", vfs.OpSyncDir, "index"},
		{"a sync that finds no room", vfs.OpSync, ".sst"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			g := newFullRig(t)
			g.put(0)
			if err := g.Flush(); err != nil {
				t.Fatal(err)
			}
			g.fs.SetRule(func(c vfs.Call) error {
				switch {
				case c.Op != tc.op || !strings.Contains(c.Name, tc.file):
					return nil
				case strings.HasSuffix(tc.name, "room"):
					return block.Errorf(block.NoSpace, "no space left on device")
				}
				return broken
			})
			g.put(1)
			if err := g.Flush(); err == nil || errors.Is(err, block.NoSpace) {
				t.Fatalf("flush: %v", err)
			}
			g.fs.SetRule(nil)
			if err := g.Flush(); err == nil {
				t.Fatal("a flush after a failed one succeeds")
			}
			if err := g.Close(); err != nil {
				t.Fatal(err)
			}
			g.open() // what was durable must open
			if !g.holds(0) {
				t.Error("what was flushed before is gone")
			}
			if err := g.Close(); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// TestDamagedIndexIsRefused checks that Open never replaces a damaged store with a new one.
func TestDamagedIndexIsRefused(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name  string
		files string // part of the names of the files to damage
		spoil func(fs *vfs.Sim, name string) error
		kind  block.Kind
		says  string
	}{
		{"marker of the manifest", "marker.manifest", func(fs *vfs.Sim, name string) error { return fs.Remove(name) },
			block.Corrupt, "replace the disk"},
		{"a table", ".sst", func(fs *vfs.Sim, name string) error { return fs.Remove(name) }, block.Corrupt,
			"replace the disk"},
		{"manifest", "MANIFEST", func(fs *vfs.Sim, name string) error { return fs.Corrupt(name, 10, 20) },
			block.Corrupt,
			"replace the disk"},
		{"newer format", "marker.format-version", func(fs *vfs.Sim, name string) error {
			return fs.Rename(name, "/disk/index/marker.format-version.000099.999")
		}, block.Unsupported, "start the build of Firn that wrote it"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			g := newFullRig(t)
			g.put(0)
			if err := g.Flush(); err != nil {
				t.Fatal(err)
			}
			if err := g.Close(); err != nil {
				t.Fatal(err)
			}
			names, err := g.fs.List("/disk/index")
			if err != nil {
				t.Fatal(err)
			}
			spoiled := 0
			for _, name := range names {
				if strings.Contains(name, tc.files) {
					spoiled++
					if err := tc.spoil(g.fs, "/disk/index/"+name); err != nil {
						t.Fatal(err)
					}
				}
			}
			before, err := g.fs.List("/disk/index")
			if err != nil || spoiled == 0 {
				t.Fatal(err, names)
			}
			for range 2 {
				err := g.tryOpen()
				if err == nil || block.KindOf(err) != tc.kind || !strings.Contains(err.Error(), tc.says) ||
					strings.Contains(err.Error(), "\n") {
					t.Fatalf("open: %v", err)
				}
			}
			after, err := g.fs.List("/disk/index")
			if err != nil || strings.Join(after, " ") != strings.Join(before, " ") {
				t.Errorf("the folder held %v, then %v, %v", before, after, err)
			}
		})
	}
}
