package gateway

import (
	"bytes"
	"context"
	"math/rand/v2"
	"testing"

	"firn.io/firn/internal/block"
)

func TestSectorsInOrderShareWrites(t *testing.T) {
	const blocks, sector, depth = 64, 512, 32
	w := newWorld(t, 1, blocks*block.Size)
	flying := 0
	for off := int64(0); off < blocks*block.Size; off += sector {
		flying++
		w.v.WriteAsync(t.Context(), bytes.Repeat([]byte{1}, sector), off, func(err error) {
			if flying--; err != nil {
				t.Error(err)
			}
		})
		w.until("room for another write", func() bool { return flying < depth })
	}
	w.until("the end", func() bool { return flying == 0 })
	if w.m.calls["write"] != blocks || w.m.calls["read"] != blocks {
		t.Errorf("%d blocks took %v", blocks, w.m)
	}
}

// TestCoalescedWritesKeepTheirOrder crowds small writes and trims into three blocks, while the backend refuses some and
// callers give up. The result must be that of the acknowledged ones, in order of arrival.
func TestCoalescedWritesKeepTheirOrder(t *testing.T) {
	const size, changes = 2*block.Size + 1024, 40
	for seed := range uint64(300) {
		w, rnd := newWorld(t, seed, size), rand.New(rand.NewPCG(seed, 2))
		want, got := make([]byte, size), make([]byte, size)
		var acknowledged [changes]func()
		var cancels []context.CancelFunc
		ended := 0
		for i := range changes {
			off := rnd.IntN(size)
			n := min(1+rnd.IntN(1500), block.Size-off%block.Size, size-off)
			data := bytes.Repeat([]byte{byte(i + 1)}, n)
			done := func(err error) {
				if ended++; err == nil {
					acknowledged[i] = func() { copy(want[off:], data) }
				}
			}
			ctx, cancel := context.WithCancel(t.Context())
			cancels = append(cancels, cancel)
			if rnd.IntN(8) == 0 {
				clear(data)
				w.v.ZeroAsync(ctx, int64(off), int64(n), done)
			} else {
				w.v.WriteAsync(ctx, data, int64(off), done)
			}
			if rnd.IntN(4) == 0 {
				cancels[rnd.IntN(len(cancels))]()
			}
			if rnd.IntN(10) == 0 {
				w.m.refuse = block.Errorf(block.NoSpace, "full")
			}
			for range rnd.IntN(8) {
				w.Step()
			}
			for w.m.refuse != nil && len(w.m.flight) > 0 {
				w.Step()
			}
			w.m.refuse = nil
		}
		w.until("the end", func() bool { return ended == changes })
		for _, apply := range acknowledged {
			if apply != nil {
				apply()
			}
		}
		if err := w.m.dev.ReadAt(t.Context(), got, 0); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("seed %d: the volume differs from the acknowledged changes (%v)", seed, err)
		}
	}
}
