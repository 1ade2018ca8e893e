package payload

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func TestArenaBuffersNeverOverlap(t *testing.T) {
	mem, r := aligned(8*SlabBytes), rand.New(rand.NewPCG(1, 2))
	a := NewArena(mem, 2)
	var held []*Buf
	for range 5000 {
		b := a.New(1 + r.IntN(1<<(minShift+r.IntN(9))))
		if b == nil {
			i := r.IntN(len(held))
			held[i].Release()
			held = slices.Delete(held, i, i+1)
			continue
		}
		at, ok := a.Offset(b)
		if !ok || at%Align != 0 || &mem[at] != &b.Bytes()[0] || a.UsedBytes() > 6*SlabBytes {
			t.Fatalf("a buffer at %d (%v), with %d bytes in use", at, ok, a.UsedBytes())
		}
		for _, other := range held {
			if o, _ := a.Offset(other); o < at+b.Len() && at < o+other.Len() {
				t.Fatalf("the buffers at %d and %d overlap", o, at)
			}
		}
		held = append(held, b)
	}
	for _, b := range held {
		b.Release()
	}
	for i := range 9 {
		if got := a.NewReserved(SlabBytes) != nil; got != (i < 8) {
			t.Fatalf("slab %d of 8: %v", i+1, got)
		}
	}
}

func TestForSendingFallsBackToTheHeap(t *testing.T) {
	a := NewArena(aligned(SlabBytes), 0)
	a.UseForSending(64 << 10)
	defer sending.Store(nil)
	inside := func(b *Buf) bool { _, ok := a.Offset(b); return ok }
	if inside(ForSending(4096)) || inside(ForSending(SlabBytes+1)) {
		t.Error("a buffer that is too short or too long is in the arena")
	}
	b := ForSending(SlabBytes)
	if !inside(b) || inside(ForSending(SlabBytes)) {
		t.Error("the arena must hold exactly one buffer")
	}
	unused := false
	if a.Close(func() { unused = true }); unused {
		t.Error("the memory was given up while in use")
	}
	if b.Release(); !unused || inside(ForSending(SlabBytes)) {
		t.Error("a closed arena is still in use")
	}
}
