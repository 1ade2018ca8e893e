package image

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/backend"
	"firn.io/firn/nbd/client"
	"firn.io/firn/nbd/server"
	"firn.io/firn/nbd/wire"
)

// thin is a volume that counts the blocks of zeros written to it, and has room for a limited number
// of writes.
type thin struct {
	*backend.Memory
	freeSpace, zeros, synced atomic.Int64
}

func (v *thin) WriteAt(p []byte, off int64) (int, error) {
	if v.freeSpace.Add(-1) < 0 {
		return 0, nbd.ENOSPC
	}
	for part := range blocksOf(p) {
		if isZero(part) {
			v.zeros.Add(1)
		}
	}
	return v.Memory.WriteAt(p, off)
}

func (v *thin) Sync() error { v.synced.Add(1); return nil }

// blocksOf returns the whole blocks of p.
func blocksOf(p []byte) func(func([]byte) bool) {
	return func(yield func([]byte) bool) {
		for ; len(p) >= block.Size; p = p[block.Size:] {
			if !yield(p[:block.Size]) {
				return
			}
		}
	}
}

// enter serves a volume, and returns a connection to it.
func enter(t *testing.T, v nbd.Backend) *client.Conn {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	served := make(chan struct{})
	go func() {
		defer close(served)
		if conn, err := l.Accept(); err == nil {
			// The test checks the client's errors, not the server's.
			_ = server.Handle(conn, []*server.Export{{Name: "v", Backend: v}}, nil)
		}
	}()
	c, err := client.Dial(t.Context(), l.Addr().String(), client.Options{Export: "v"})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Abort(); <-served })
	return c
}

// disk returns random data with zeros among them.
func disk(seed uint64, n int) []byte {
	p, noise, dice := make([]byte, n), rand.NewChaCha8([32]byte{byte(seed)}), rand.New(rand.NewPCG(seed, 0))
	for off := 0; off < n; {
		end := min(n, off+(1+dice.IntN(100))*block.Size)
		if dice.IntN(2) == 0 {
			noise.Read(p[off:end]) // never fails
		}
		off = end
	}
	return p
}

// TestCopy copies images to an empty volume, and over the remains of an interrupted import.
func TestCopy(t *testing.T) {
	for seed := range uint64(6) {
		want := disk(seed, 5<<20+int(seed)*512)
		name := filepath.Join(t.TempDir(), "disk")
		if err := os.WriteFile(name, want, 0o600); err != nil {
			t.Fatal(err)
		}
		in, err := os.Open(name)
		if err != nil {
			t.Fatal(err)
		}
		from, err := OpenRaw(in)
		if err != nil {
			t.Fatal(err)
		}
		got := make([]byte, len(want)+512)
		resumed := seed%2 == 1
		if resumed {
			copy(got, disk(seed+100, len(got)))
			copy(got, want[:2<<20])
		}
		v := &thin{Memory: backend.NewMemoryBackend(got)}
		v.freeSpace.Store(1 << 30)
		var done, all int64
		c := imageCopy{from: from, to: Export{enter(t, v)}, size: int64(len(got)), resumed: resumed,
			progress: func(d, a int64) { done, all = d, a }}
		err = errors.Join(c.run(t.Context()), from.Close())
		if err != nil || !bytes.Equal(got, append(want, make([]byte, 512)...)) || done != all || v.synced.Load() == 0 {
			t.Errorf("seed %d: %v; equal %v, %d of %d read, %d syncs", seed, err, bytes.Equal(got[:len(want)], want),
				done, all, v.synced.Load())
		}
		if !resumed && v.zeros.Load() > 0 {
			t.Errorf("seed %d: %d blocks of zeros were written", seed, v.zeros.Load())
		}
		if resumed && c.written > 4<<20 {
			t.Errorf("seed %d: %d bytes were written, although 2 MiB were there", seed, c.written)
		}
	}
}

// TestCopyFails checks that a copy ends with the first error of either side.
func TestCopyFails(t *testing.T) {
	v := &thin{Memory: backend.NewMemoryBackend(make([]byte, 8<<20))}
	v.freeSpace.Store(3)
	full := bytes.Repeat([]byte{1}, 8<<20)
	c := imageCopy{from: &streamSource{Reader: bytes.NewReader(full), bytes: 64 << 20}, to: Export{enter(t, v)},
		size:     64 << 20,
		progress: func(int64, int64) {}}
	if err := c.run(t.Context()); !errors.Is(err, wire.ENOSPC) {
		t.Errorf("a full volume: %v", err)
	}
	v.freeSpace.Store(1 << 30)
	for name, length := range map[string]int{"short": 7 << 20, "long": 8<<20 + 1} {
		c.from = &streamSource{Reader: bytes.NewReader(append(full, 1)[:length]), bytes: 64 << 20}
		if err := c.run(t.Context()); err == nil {
			t.Errorf("a stream that is too %s was taken", name)
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	c.from = &streamSource{Reader: bytes.NewReader(full), bytes: 64 << 20}
	if err := c.run(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("an interrupted copy: %v", err)
	}
}

// A volume that is not marked as unfinished is written only if all its data is from the image, even from a pipe.
func TestResumeSparesOtherData(t *testing.T) {
	want := disk(1, 5<<20)
	for _, foreign := range []bool{false, true} {
		got := bytes.Clone(want)
		clear(got[:1<<20+block.Size])
		clear(got[4<<20:])
		after := want
		if foreign {
			copy(got[len(got)-4:], "mine")
			after = bytes.Clone(got)
		}
		v := &thin{Memory: backend.NewMemoryBackend(got)}
		v.freeSpace.Store(1 << 30)
		c := imageCopy{from: &streamSource{Reader: bytes.NewReader(want), bytes: 5 << 20}, to: Export{enter(t, v)},
			size: 5 << 20, resumed: true, unproven: &resumeProof{}, progress: func(int64, int64) {}}
		if err := c.run(t.Context()); errors.Is(err, errForeign) != foreign || !bytes.Equal(got, after) {
			t.Errorf("foreign %v: %v; the data is right: %v", foreign, err, bytes.Equal(got, after))
		}
	}
}
