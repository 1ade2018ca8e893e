package gateway

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"firn.io/firn/cache"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/loop"
	"firn.io/firn/internal/vfs"
)

// ValidUntil makes memory a cache.Source whose lease never ends.
func (m *memory) ValidUntil() clock.Instant { return 1 << 62 }

func (m *memory) AttachEpoch() block.AttachEpoch { return block.AttachEpoch{} }
func (m *memory) Replaced() block.AttachEpoch    { return block.AttachEpoch{} }

// cached is like system, with a cache. If ssd is set, the cache also has an SSD.
func cached(t testing.TB, size int64, ssd bool) (*loop.System, *memory, *Volume, *cache.Memory) {
	l := loop.NewSystem(clock.System{}, loop.DefaultLimits)
	t.Cleanup(l.Stop)
	m := newMemory(t, l, size)
	c, err := cache.NewMemory(1 << 20) // small enough that blocks are evicted
	if err != nil {
		t.Fatal(err)
	}
	if ssd {
		s, err := cache.OpenSSD(cache.SSDConfig{FS: vfs.NewSim(0), Dir: "ssd", Bytes: 2 << 20, FileBytes: 1 << 20,
			Loop:  l.Lane(loop.DefaultLimits),
			Clock: clock.System{}, Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		c.Extend(s)
	}
	var v *Volume
	shared := &cache.Cache{Memory: c, Ahead: cache.NewAhead(1 << 20)}
	l.Call(func() { v = NewVolume(l, m, shared.For(l, clock.System{}, m), nil) })
	return l, m, v, c
}

func TestConformanceWithCache(t *testing.T) {
	for _, ssd := range []bool{false, true} {
		t.Run(fmt.Sprintf("ssd=%v", ssd), func(t *testing.T) {
			blocktest.Run(t, func(t testing.TB, size int64) blocktest.Tested {
				_, _, v, _ := cached(t, size, ssd)
				return v
			})
		})
	}
}

func TestReadOnlyWithCache(t *testing.T) {
	l, m, v, _ := cached(t, 1<<20, true)
	p := bytes.Repeat([]byte{5}, 9000)
	if err := v.WriteAt(t.Context(), p, 0, 0); err != nil {
		t.Fatal(err)
	}
	l.Call(func() { m.geom.ReadOnly = true; m.changed() })
	blocktest.RunReadOnly(t, v, p)
}

// TestCacheLearnsOfChanges checks that every kind of change drops its blocks, and that the cache
// keeps no answer while the change is in flight, whether or not another one waits behind it.
func TestCacheLearnsOfChanges(t *testing.T) {
	const at = block.ChunkBytes + 5*block.Size
	ctx, ignore := t.Context(), func(error) {}
	write := func(v *Volume) { v.WriteAsync(ctx, bytes.Repeat([]byte{1}, block.Size), at, ignore) }
	for name, change := range map[string]func(*Volume){
		"write":         write,
		"two writes":    func(v *Volume) { write(v); write(v) },
		"partial write": func(v *Volume) { v.WriteAsync(ctx, []byte{2}, at+7, ignore) },
		"zero":          func(v *Volume) { v.ZeroAsync(ctx, at, block.Size, ignore) },
		"mark":          func(v *Volume) { v.ZeroAsync(ctx, 0, 3*block.ChunkBytes, ignore) },
		"rewrite":       func(v *Volume) { v.RewriteAsync(ctx, at, block.Size, ignore) },
	} {
		t.Run(name, func(t *testing.T) {
			w := loop.NewWorld(1)
			l := w.NewLoop(nil)
			m := newMemory(t, l, 4*block.ChunkBytes)
			blocks, err := cache.NewMemory(1 << 20)
			if err != nil {
				t.Fatal(err)
			}
			v := NewVolume(l, m, (&cache.Cache{Memory: blocks, Ahead: cache.NewAhead(0)}).For(l, l, m), nil)
			read := func(v *Volume) { v.ReadAsync(ctx, at, block.Size, func([]byte, error) {}) }
			expect := func(step func(*Volume), want bool, when string) {
				t.Helper()
				step(v)
				w.RunFor(10 * time.Millisecond)
				if _, held := v.ReadMemory(at, block.Size); held != want {
					t.Errorf("memory holds the block %s: %v", when, held)
				}
			}
			expect(write, false, "at first")
			expect(read, true, "after a read")
			m.hold = true
			expect(change, false, "after the change was sent")
			expect(read, false, "after a read beside the change")
			expect(func(v *Volume) { read(v); m.releaseHeld() }, false, "after a read that outlasts the change")
			expect(read, true, "after a later read")
		})
	}
}

// TestChangingBlocks checks that a claim counts as a change in flight only once it has sent one. So
// the cache still serves the edges of an unaligned write from its SSD.
func TestChangingBlocks(t *testing.T) {
	var ms blockClaims
	m := &blockClaim{blockRange: blockRange{4, 6}, granted: func() {}}
	for range 2 { // marks are reused
		ms.claim(m)
		if ms.changing(0, 10) {
			t.Error("nothing was sent yet")
		}
		m.sent = true
		if !ms.changing(5, 10) || ms.changing(0, 4) || ms.changing(6, 10) {
			t.Error("only the blocks 4 and 5 are changing")
		}
		ms.release(m)
		if ms.changing(0, 10) {
			t.Error("the change was answered")
		}
	}
}

// TestNoReadIsOlderThanAnAnswer checks that concurrent readers, from memory and through the loop,
// see what was acknowledged before their read, or something newer.
func TestNoReadIsOlderThanAnAnswer(t *testing.T) {
	t.Run("memory", func(t *testing.T) {
		if s := readWhileWriting(t, 24, false); s.Lent == 0 || s.Missed == 0 || s.Damaged > 0 {
			t.Errorf("%+v", s)
		}
	})
	t.Run("ssd", func(t *testing.T) { // with more blocks than fit in memory
		if s := readWhileWriting(t, 350, true); s.Lent == 0 || s.SSD == 0 ||
			s.Missed == 0 || s.Damaged+s.SSDDamaged > 0 {
			t.Errorf("%+v", s)
		}
	})
}

func readWhileWriting(t *testing.T, blocks int, ssd bool) cache.Stats {
	const rounds = 3000
	_, _, v, c := cached(t, int64(blocks)*block.Size, ssd)
	answered, begun := make([]atomic.Uint64, blocks), make([]atomic.Uint64, blocks)
	var all sync.WaitGroup
	for w := range 2 { // each writes its own half of the blocks
		all.Go(func() {
			r := rand.New(rand.NewPCG(uint64(w), 1))
			p := make([]byte, block.Size)
			for n := range uint64(rounds) {
				b := 2*r.IntN(blocks/2) + w
				begun[b].Store(n + 1)
				binary.LittleEndian.PutUint64(p, n+1)
				if err := v.WriteAt(t.Context(), p, int64(b)*block.Size, 0); err != nil {
					t.Error(err)
				}
				answered[b].Store(n + 1)
			}
		})
	}
	for reader := range 3 {
		all.Go(func() {
			r := rand.New(rand.NewPCG(uint64(reader), 2))
			p := make([]byte, 2*block.Size)
			for range 2 * rounds {
				b := r.IntN(blocks - 1)
				least := [2]uint64{answered[b].Load(), answered[b+1].Load()}
				if l, ok := v.ReadMemory(int64(b)*block.Size, len(p)); ok {
					copy(p, l.Bytes())
					l.Release()
				} else if err := v.ReadAt(t.Context(), p, int64(b)*block.Size); err != nil {
					t.Error(err)
				}
				for i, min := range least {
					if got, most := binary.LittleEndian.Uint64(p[i*block.Size:]), begun[b+i].Load(); got < min ||
						got > most {
						t.Errorf("block %d is %d; %d was answered before the read, and %d begun after it", b+i, got,
							min, most)
					}
				}
			}
		})
	}
	all.Wait()
	return c.Stats()
}
