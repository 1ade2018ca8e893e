package ring

import (
	"runtime"
	"sync"
	"sync/atomic"

	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/vfs"
)

// Pool is the Reader of a real process. Each call of Read has a ring to itself, so a disk that hangs
// holds up only its own workers. There are at most as many rings as workers have read at once.
type Pool struct {
	filled atomic.Uint64

	mu     sync.Mutex
	idle   []*kernelRing
	closed bool
}

// Open returns a Pool, or an error that says why this process cannot use io_uring.
func Open() (*Pool, error) {
	r, err := newKernelRing()
	if err != nil {
		return nil, err
	}
	return &Pool{idle: []*kernelRing{r}}, nil
}

// Close closes the idle rings at once, and the others when their reads have ended.
func (p *Pool) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.idle {
		r.close()
	}
	p.idle, p.closed = nil, true
}

// Filled returns the number of reads that rings have done.
func (p *Pool) Filled() uint64 { return p.filled.Load() }

// Now implements Reader.
func (p *Pool) Now() clock.Instant { return clock.System{}.Now() }

func (p *Pool) take() (*kernelRing, error) {
	p.mu.Lock()
	if n := len(p.idle) - 1; n >= 0 {
		defer p.mu.Unlock()
		r := p.idle[n]
		p.idle = p.idle[:n]
		return r, nil
	}
	p.mu.Unlock()
	return newKernelRing()
}

func (p *Pool) give(r *kernelRing) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		r.close()
		return
	}
	p.idle = append(p.idle, r)
}

// Read implements Reader.
func (p *Pool) Read(reads []Read, filled func(int), waits func()) {
	if len(reads) == 1 { // one system call instead of two
		waits()
		if reads[0].plain() {
			filled(0)
		}
		return
	}
	r, err := p.take()
	if err != nil {
		return
	}
	defer p.give(r)
	// The kernel finishes a read on the thread that has submitted it, and cancels it if that thread exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	flying := 0
	ended := func(i, bytes int) {
		flying--
		reads[i].File.(vfs.Lender).Return(bytes)
		if bytes == len(reads[i].Buf) {
			p.filled.Add(1)
			filled(i)
		}
	}
	for next := 0; next < len(reads) || flying > 0; r.reap(ended) {
		if next == len(reads) || flying == ringEntries {
			// Waiting for one would cost a wake-up for each. Waiting for all would make each as slow as
			// the slowest.
			waits()
			r.wait((flying + 1) / 2)
			continue
		}
		for ; next < len(reads) && flying < ringEntries; next++ {
			read := &reads[next]
			if l, lends := read.File.(vfs.Lender); lends {
				if fd, at, ok := l.Lend(read.Off, len(read.Buf)); ok {
					r.push(next, fd, at, read.Buf)
					flying++
				}
			}
		}
		r.submit(ended)
	}
}
