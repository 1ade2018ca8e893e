package cache

import (
	"fmt"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/payload"
)

// BenchmarkCache measures a hit, and what the cache adds to the cost of a miss and of a write.
func BenchmarkCache(b *testing.B) {
	const blocks = 50_000
	stage := func(b *testing.B) *stage {
		m, err := NewMemory(256 << 20)
		if err != nil {
			b.Fatal(err)
		}
		s := newStage(b)
		s.v.mem = m
		p := make([]byte, block.Size)
		for i := range uint64(blocks) {
			m.put(s.v.space(i), i, p)
		}
		s.call(0, 1)
		b.ReportAllocs()
		b.ResetTimer()
		return s
	}
	for _, n := range []int{1, 16} {
		b.Run(fmt.Sprintf("hit of %d KiB", n*4), func(b *testing.B) {
			s := stage(b)
			for i := range b.N {
				l, ok := s.v.ReadMemory(int64(i*7919%(blocks-n))*block.Size, n*block.Size)
				if !ok {
					s.call(0, 1) // renews the cached lease
					continue
				}
				l.Release()
			}
		})
	}
	b.Run("look-up that misses", func(b *testing.B) {
		s := stage(b)
		for i := range b.N {
			s.v.ReadMemory(int64(blocks+i)*block.Size, block.Size)
		}
	})
	b.Run("answer of 4 KiB, every other kept", func(b *testing.B) {
		s := stage(b)
		got := []payload.Piece{{Bytes: block.Size, Buf: payload.New(block.Size)}}
		for i := range b.N {
			s.v.keep(s.v.notes, uint64(i/2), got) // a block is admitted at its second miss
		}
	})
	for _, n := range []uint64{1, 16, maxDrops, maxDrops + 1} {
		b.Run(fmt.Sprintf("change of %d KiB", n*4), func(b *testing.B) {
			s := stage(b)
			for i := range b.N {
				from := blocks + uint64(i)*n
				s.v.Drop(from, from+n)
			}
		})
	}
}
