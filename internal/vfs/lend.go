package vfs

import (
	"sync"
)

// Lender is a File whose bytes can be read straight from a file descriptor, as io_uring needs it.
type Lender interface {
	// Lend returns the descriptor and the offset at which the n bytes at off can be read. It may block.
	// If ok is false, the caller must use ReadAt. Otherwise the descriptor stays open until Return, even
	// if the file is closed, so that its number never means another file.
	Lend(off int64, n int) (fd int, at int64, ok bool)
	// Return ends one loan, in which that many bytes were read.
	Return(read int)
}

// loans counts the borrowers of a descriptor.
type loans struct {
	mu     sync.Mutex
	count  int
	closed bool // the last borrower closes the descriptor
}

func (f *osFile) Lend(off int64, _ int) (fd int, at int64, ok bool) {
	f.loans.mu.Lock()
	defer f.loans.mu.Unlock()
	if f.loans.closed {
		return 0, 0, false
	}
	f.loans.count++
	return int(f.Fd()), off, true
}

func (f *osFile) Return(read int) {
	f.n.read(read)
	f.loans.mu.Lock()
	f.loans.count--
	last := f.loans.closed && f.loans.count == 0
	f.loans.mu.Unlock()
	if last {
		f.File.Close()
	}
}

func (f *osFile) Close() error {
	f.aio.close()
	f.loans.mu.Lock()
	f.loans.closed = true
	lent := f.loans.count > 0
	f.loans.mu.Unlock()
	if lent {
		return nil
	}
	return f.File.Close()
}

func (h *pooledFile) Lend(off int64, n int) (fd int, at int64, ok bool) {
	f, err := h.take()
	if err != nil {
		return 0, 0, false
	}
	l, ok := f.(Lender)
	if ok {
		fd, at, ok = l.Lend(off, n)
	}
	if !ok {
		h.give()
		return 0, 0, false
	}
	h.pool.mu.Lock()
	h.lender = l
	h.pool.mu.Unlock()
	return fd, at, true
}

func (h *pooledFile) Return(read int) {
	h.pool.mu.Lock()
	l := h.lender
	h.pool.mu.Unlock()
	l.Return(read)
	h.give()
}
