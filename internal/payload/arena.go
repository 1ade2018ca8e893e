package payload

import (
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"
)

// SlabBytes is the unit in which an Arena is divided among sizes, and the length of its longest buffer.
const SlabBytes = 1 << maxShift

// Arena makes buffers of memory outside Go's heap, which a network card may be given once and for all. The heap
// cannot be: the runtime returns its pages to the kernel, and the card goes on using the old ones.
//
// The garbage collector does not bring back a buffer that is never released.
type Arena struct {
	mem     []byte
	reserve int

	mu      sync.Mutex
	empty   []*slab
	partial [maxShift - minShift + 1][]*slab // by size class: slabs with both used and free buffers
	unused  func()                           // set by Close
}

// slab holds buffers of one size. Once all are free, it can take another size.
type slab struct {
	arena       *Arena
	mem         []byte
	shift, used int
	free        []*Buf
}

// NewArena divides mem, which must be aligned. Only NewReserved takes the last reserve slabs.
func NewArena(mem []byte, reserve int) *Arena {
	a := &Arena{mem: mem[:len(mem)&^(SlabBytes-1)], reserve: reserve}
	for piece := range slices.Chunk(a.mem, SlabBytes) {
		a.empty = append(a.empty, &slab{arena: a, mem: piece})
	}
	return a
}

// New is like the function New, but returns nil if the arena has no room.
func (a *Arena) New(n int) *Buf { return a.take(n, a.reserve) }

// NewReserved is like New, for a buffer that is released soon. It may use the reserve.
func (a *Arena) NewReserved(n int) *Buf { return a.take(n, 0) }

func (a *Arena) take(n, leave int) *Buf {
	shift := bits.Len(uint(max(n, 1<<minShift) - 1))
	a.mu.Lock()
	defer a.mu.Unlock()
	if shift > maxShift || a.unused != nil || len(a.empty) < leave {
		return nil
	}
	partial := &a.partial[shift-minShift]
	if len(*partial) == 0 {
		if len(a.empty) == leave {
			return nil
		}
		*partial = append(*partial, pop(&a.empty).divide(shift))
	}
	s := (*partial)[len(*partial)-1]
	if s.used++; len(s.free) == 1 {
		pop(partial)
	}
	return newBuf(pop(&s.free), n)
}

func pop[T any](list *[]T) T {
	last := (*list)[len(*list)-1]
	*list = (*list)[:len(*list)-1]
	return last
}

func (s *slab) divide(shift int) *slab {
	if s.shift != shift {
		s.shift, s.free = shift, nil
		for piece := range slices.Chunk(s.mem, 1<<shift) {
			s.free = append(s.free, &Buf{full: piece, slab: s})
		}
	}
	return s
}

func (s *slab) put(b *Buf) {
	a := s.arena
	a.mu.Lock()
	defer a.mu.Unlock()
	partial := &a.partial[s.shift-minShift]
	s.free = append(s.free, b)
	if s.used--; s.used == 0 {
		*partial = slices.DeleteFunc(*partial, func(other *slab) bool { return other == s })
		a.empty = append(a.empty, s)
		a.endIfUnused()
	} else if len(s.free) == 1 {
		*partial = append(*partial, s)
	}
}

// Offset returns where b lies in the arena's memory, or false if it lies elsewhere.
func (a *Arena) Offset(b *Buf) (int, bool) {
	if b.slab == nil || b.slab.arena != a {
		return 0, false
	}
	return int(uintptr(unsafe.Pointer(&b.full[0])) - uintptr(unsafe.Pointer(&a.mem[0]))), true
}

// UsedBytes returns the size of the slabs that have a buffer in use.
func (a *Arena) UsedBytes() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.mem) - len(a.empty)*SlabBytes
}

// Close stops making buffers. It calls unused once the last one is released, which may be at once.
func (a *Arena) Close(unused func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.unused = unused
	a.endIfUnused()
}

func (a *Arena) endIfUnused() {
	if a.unused != nil && len(a.empty)*SlabBytes == len(a.mem) {
		a.unused()
	}
}

type sendingArena struct {
	*Arena
	minBytes int
}

var sending atomic.Pointer[sendingArena]

// UseForSending makes ForSending take buffers of minBytes or more from a, in the whole process.
func (a *Arena) UseForSending(minBytes int) { sending.Store(&sendingArena{a, minBytes}) }

// ForSending is like New, for a buffer that will probably go to another process. With RDMA, that saves a copy.
// The buffer must be released.
func ForSending(n int) *Buf {
	if a := sending.Load(); a != nil && n >= a.minBytes {
		if b := a.New(n); b != nil {
			return b
		}
	}
	return New(n)
}
