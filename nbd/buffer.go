package nbd

import (
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/payload"
)

// headroom is the space before a buffer's data. The reply header goes there, so that header and data go
// out in one write.
const headroom = 64

var bufferSizes = [...]int{4 << 10, 16 << 10, 64 << 10, 256 << 10, maxPiece}

// pooled is the number of size classes that live on the garbage collected heap: the smallest ones in
// bufferSizes. Larger buffers are allocated with mmap.
const pooled = 2

var (
	bufferPools [pooled]sync.Pool
	bufferPages [len(bufferSizes) - pooled]pagePool
)

// keptPages is the memory of idle buffers in all bufferPages, in bytes.
var keptPages atomic.Int64

// pagePool is a pool of buffers outside the garbage collected heap. Clients that do not read their
// replies can make the server hold many buffers. On the heap, they would cost twice their size, because
// the collector lets the heap grow to double its live size.
type pagePool struct {
	mu sync.Mutex
	// warm buffers are backed by physical memory. cold buffers have only address space.
	warm, cold []*payloadBuffer
}

// get returns a buffer, or nil if the kernel has no memory.
func (p *pagePool) get(class int) *payloadBuffer {
	size := bufferSizes[class]
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.warm); n > 0 {
		b := p.warm[n-1]
		p.warm = p.warm[:n-1]
		keptPages.Add(-int64(size))
		return b
	}
	if n := len(p.cold); n > 0 {
		b := p.cold[n-1]
		p.cold = p.cold[:n-1]
		return b
	}
	m, err := unix.Mmap(-1, 0, pageBytes+size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		return nil
	}
	// The data starts on a page boundary, as direct I/O requires.
	return &payloadBuffer{raw: m[pageBytes-headroom:], class: class, mapped: m}
}

func (p *pagePool) put(b *payloadBuffer) {
	size := int64(bufferSizes[b.class])
	cold := keptPages.Add(size) > maxKeptPages
	if cold {
		keptPages.Add(-size)
		// If this fails the memory stays allocated. The buffer can be used again either way.
		_ = unix.Madvise(b.mapped, unix.MADV_DONTNEED)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if cold {
		p.cold = append(p.cold, b)
	} else {
		p.warm = append(p.warm, b)
	}
}

// payloadBuffer is pooled payload memory. It belongs to one request at a time.
type payloadBuffer struct {
	raw []byte
	// raw[from:to] is the part in use. The data starts at raw[headroom]. If a header precedes the data, the part
	// in use starts at that header.
	from, to int
	class    int
	charge   budgetCharge
	// mapped is nil for a buffer on the garbage collected heap.
	mapped []byte
	// shared, if not nil, holds the data instead of raw. It has no room for a header.
	shared *payload.Buf
}

// data returns the payload.
func (b *payloadBuffer) data() []byte {
	if b.shared != nil {
		return b.shared.Bytes()
	}
	return b.raw[headroom:b.to]
}

// wire returns the payload, preceded by the header if there is one.
func (b *payloadBuffer) wire() []byte { return b.raw[b.from:b.to] }

// head puts a header of at most headroom bytes in front of the data.
func (b *payloadBuffer) head(h []byte) {
	b.from = headroom - len(h)
	copy(b.raw[b.from:], h)
}

func bufferClass(n int) int {
	class := 0
	for bufferSizes[class] < n {
		class++
	}
	return class
}

// bufferCost returns how many bytes a buffer for n bytes counts against the budget.
func bufferCost(n int) int64 { return int64(bufferSizes[bufferClass(n)] + headroom) }

// newBuffer returns a buffer for n <= maxPiece bytes. c is the buffer's charge against the budget.
func newBuffer(n int, c budgetCharge) *payloadBuffer {
	class := bufferClass(n)
	var b *payloadBuffer
	if class < pooled {
		b, _ = bufferPools[class].Get().(*payloadBuffer)
	} else {
		b = bufferPages[class-pooled].get(class)
	}
	if b == nil {
		b = &payloadBuffer{raw: make([]byte, headroom+bufferSizes[class]), class: class}
	}
	b.from, b.to, b.charge = headroom, headroom+n, c
	return b
}

var sharedBuffers = sync.Pool{New: func() any { return new(payloadBuffer) }}

// newShared returns a buffer for n bytes, whose memory the Backend may keep. c is the buffer's charge
// against the budget.
func newShared(n int, c budgetCharge) *payloadBuffer {
	b := sharedBuffers.Get().(*payloadBuffer)
	b.shared, b.charge = payload.ForSending(n), c
	return b
}

// free returns the memory to its pool and releases the charge.
func (b *payloadBuffer) free() {
	paid := b.charge
	b.charge = budgetCharge{}
	switch {
	case b.shared != nil:
		b.shared.Release()
		b.shared = nil
		sharedBuffers.Put(b)
	case b.class < pooled:
		bufferPools[b.class].Put(b)
	case b.mapped != nil:
		bufferPages[b.class-pooled].put(b)
	}
	paid.release()
}
