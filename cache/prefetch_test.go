package cache

import (
	"errors"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

// TestPrefetch checks that a prefetch puts blocks even into a full memory, and ends at the first
// error. It must not request blocks that are already held, or keep blocks that change meanwhile.
func TestPrefetch(t *testing.T) {
	s := newStage(t)
	room, _ := s.v.mem.FreeSpace()
	for b := range uint64(3 * room / block.Size) {
		s.v.mem.put(1<<20, b, nil) // a block of another volume
		s.v.mem.put(1<<20, b, zeros[:])
	}
	if !s.v.mem.full {
		t.Fatal("memory is not full")
	}
	for b := range uint64(4) {
		s.v.mem.expect(s.v.space(32+b), 32+b)
		s.v.mem.put(s.v.space(32+b), 32+b, zeros[:])
	}
	ended := errors.New("not yet")
	done := func(err error) { ended = err }
	s.v.Prefetch(t.Context(), 10*block.Size+5, 60*block.Size, done)
	for _, from := range []int{10, 36, 64} {
		if len(s.reads) != 1 {
			t.Fatalf("%d requests in flight", len(s.reads))
		}
		if from == 36 {
			s.write(45)
			s.end()
		}
		s.respond(9)
		s.world.RunFor(1)
	}
	if ended != nil || len(s.reads) != 0 {
		t.Errorf("it ended with %v, and %d requests are left", ended, len(s.reads))
	}
	s.call(100, 1) // renews the cached lease
	s.respond(1)
	s.holds(10, 22, 9)
	s.holds(64, 7, 9)
	s.lacks(45, "that was written meanwhile")
	s.v.Forget()
	s.lacks(10, "after Forget")
	s.v.mem.Drop(block.VolumeID{})
	if n := s.v.mem.Stats().Blocks; n != 0 {
		t.Errorf("%d blocks are held after a drop", n)
	}
	s.keep(5, 1, 3) // the prefetch continues

	s.v.Prefetch(t.Context(), 0, 1<<50, done)
	for i := 0; len(s.reads) > 0; i++ {
		if i > 4*int(room/block.Size/prefetchBlocks) {
			t.Fatal("it reads more than memory holds")
		}
		s.respond(4)
		s.world.RunFor(1)
	}
}

// TestPrefetchIsNotCounted checks that readahead combines the reads of a Prefetch into few
// requests, and that its figures cover only clients' reads.
func TestPrefetchIsNotCounted(t *testing.T) {
	const n = 2048
	r := newReader(t, 1, n)
	m, err := NewMemory(32 << 20)
	if err != nil {
		t.Fatal(err)
	}
	v, _ := attach(&Cache{Memory: m, Ahead: r.ahead}, r.loop, r.cluster)
	ended := false
	r.loop.Post(func() { v.Prefetch(t.Context(), 0, n*block.Size, func(error) { ended = true }) })
	if !r.world.RunUntil(time.Minute, func() bool { return ended }) {
		t.Fatal("it does not end")
	}
	if len(r.requested) > n/prefetchBlocks/2 {
		t.Errorf("%d requests for %d blocks", len(r.requested), n)
	}
	if s := r.ahead.Stats(); s != (AheadStats{}) {
		t.Errorf("%+v", s)
	}
}
