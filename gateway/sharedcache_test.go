package gateway_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"log/slog"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"firn.io/firn/cache"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/payload"
	"firn.io/firn/internal/vfs"
)

// store is a cluster of one volume. It may be used only on its loop, as the race detector checks.
type store struct {
	gateway.Backend // nil: no other method is called
	loop            loop.Loop
	id              byte
	calls           int
	blocks          [storeBlocks]uint64 // what was last written to each block
}

const storeBlocks = 2048

func (s *store) Geometry() block.Geometry {
	return block.Geometry{Name: "v", ID: block.VolumeID{s.id}, SizeBytes: storeBlocks * block.Size,
		LogicalBlockBytes: 512, PreferredBytes: block.Size, MaxBytes: gateway.MaxPieceBytes}
}

func (s *store) Watch(func(), func(error)) { s.calls++ }

func (s *store) ValidUntil() clock.Instant {
	s.calls++
	return clock.System{}.Now().Add(time.Hour)
}

func (s *store) AttachEpoch() block.AttachEpoch { return block.AttachEpoch{Epoch: 1, Nonce: 1} }
func (s *store) Replaced() block.AttachEpoch    { return block.AttachEpoch{} }

func (s *store) Write(_ context.Context, c block.Chunk, at block.Index, p *payload.Buf, _ []uint32, done func(error)) {
	first := int(c)*block.BlocksPerChunk + int(at)
	for i := 0; i < p.Len(); i += block.Size {
		s.blocks[first+i/block.Size] = binary.LittleEndian.Uint64(p.Bytes()[i:])
	}
	p.Release()
	s.loop.Post(func() { done(nil) })
}

func (s *store) Read(_ context.Context, c block.Chunk, at block.Index, count int, done func([]payload.Piece, error)) {
	first := int(c)*block.BlocksPerChunk + int(at)
	p := payload.New(count * block.Size)
	for i := range count {
		b := p.Bytes()[i*block.Size:][:block.Size]
		clear(b)
		binary.LittleEndian.PutUint64(b, s.blocks[first+i])
	}
	s.loop.Post(func() { done([]payload.Piece{{Bytes: p.Len(), Buf: p}}, nil) })
}

func (s *store) Close(done func(error)) { s.loop.Post(func() { done(nil) }) }

// slowFS delays reads of files, so that the cache gives up on its SSD from time to time.
type slowFS struct{ vfs.FS }

type slowFile struct{ vfs.File }

func (f slowFS) Open(name string, flags vfs.Flags, c vfs.Class) (vfs.File, error) {
	file, err := f.FS.Open(name, flags, c)
	return slowFile{file}, err
}

func (f slowFile) ReadAt(p []byte, off int64) (int, error) {
	if rand.IntN(500) == 0 {
		<-time.After(150 * time.Millisecond)
	}
	return f.File.ReadAt(p, off)
}

// TestSharedCache: volumes on several loops use one cache, with an SSD below that is slow at times.
// Each volume is used on its own loop only, and reads what was last written.
func TestSharedCache(t *testing.T) {
	memory, err := cache.NewMemory(1 << 20)
	if err != nil {
		t.Fatal(err)
	}
	shared := &loop.Shared{}
	ssd, err := cache.OpenSSD(cache.SSDConfig{FS: slowFS{vfs.NewOS()}, Dir: t.TempDir(), Bytes: 64 << 20, Loop: shared,
		Clock: clock.System{}, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	memory.Extend(ssd)
	ahead := cache.NewAhead(1 << 20)
	c := &cache.Cache{Memory: memory, Ahead: ahead, Shared: shared}
	var volumes sync.WaitGroup
	var last *loop.System
	for id := range byte(4) {
		l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
		t.Cleanup(l.Stop)
		last = l
		s := &store{loop: l, id: id}
		volumes.Go(func() { useShared(t, l, s, c.For(l, clock.System{}, s)) })
	}
	volumes.Wait()
	if s := memory.Stats(); s.Copied+s.Lent == 0 || s.SSD == 0 || s.Missed == 0 || ahead.Stats().Reads == 0 {
		t.Errorf("some layer was not used: %+v, %+v", s, ahead.Stats())
	}
	closed := make(chan error, 1)
	last.Post(func() { c.Run(last, func() { memory.Close(func(err error) { closed <- err }) }) })
	if err := <-closed; err != nil {
		t.Error(err)
	}
}

// useShared writes and reads a volume from several goroutines, each with blocks of its own.
func useShared(t *testing.T, l *loop.System, b gateway.Backend, c gateway.Cache) {
	var v *gateway.Volume
	l.Call(func() { v = gateway.NewVolume(l, b, c, nil) })
	const users = 4
	var all sync.WaitGroup
	for user := range users {
		all.Go(func() {
			const blocks = storeBlocks / users
			var wrote [blocks]uint64
			p, want := make([]byte, 8*block.Size), make([]byte, 8*block.Size)
			at := 0
			for n := range uint64(3000) {
				count := 1 + rand.IntN(8)
				if at += count; rand.IntN(8) == 0 || at+count > blocks { // otherwise read in order
					at = rand.IntN(blocks - count)
				}
				off := int64(user*blocks+at) * block.Size
				p, want := p[:count*block.Size], want[:count*block.Size]
				clear(want)
				if rand.IntN(5) == 0 {
					for i := range count {
						wrote[at+i] = n + 1
						binary.LittleEndian.PutUint64(want[i*block.Size:], n+1)
					}
					if err := v.WriteAt(t.Context(), want, off, 0); err != nil {
						t.Error(err)
					}
					continue
				}
				for i := range count {
					binary.LittleEndian.PutUint64(want[i*block.Size:], wrote[at+i])
				}
				if lent, ok := v.ReadMemory(off, len(p)); ok {
					copy(p, lent.Bytes())
					lent.Release()
				} else if err := v.ReadAt(t.Context(), p, off); err != nil {
					t.Error(err)
				}
				if !bytes.Equal(p, want) {
					t.Errorf("%d blocks from %d on are not what was last written", count, at)
					return
				}
			}
		})
	}
	all.Wait()
	if err := v.Prefetch(t.Context(), 0, storeBlocks*block.Size); err != nil {
		t.Error(err)
	}
	detached := make(chan error, 1)
	l.Post(func() { v.Detach(func(err error) { detached <- err }) })
	if err := <-detached; err != nil {
		t.Error(err)
	}
}
