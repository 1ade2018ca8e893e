package vfs

import (
	"errors"
	"runtime"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// aioContext writes through Linux's native asynchronous I/O, one write at a time. It is used instead of
// io_uring because the kernel finishes such a write before it releases the locks of a killed process. So
// no write can arrive during the next process's recovery.
type aioContext struct {
	mu      sync.Mutex
	id      uintptr // 0 before the first write
	refused bool    // by the kernel, or the file is closed
	request aioRequest
	vector  []unix.Iovec
}

// aioRequest is struct iocb of linux/aio_abi.h, on a little-endian machine with 64 bits.
type aioRequest struct {
	_       [12]byte
	rwFlags uint32
	opcode  uint16
	_       uint16
	fd      uint32
	vector  *unix.Iovec
	count   uint64
	offset  int64
	_       [16]byte
}

// aioEvent is struct io_event.
type aioEvent struct {
	_      [16]byte
	result int64
	_      int64
}

const aioWritev = 8 // IOCB_CMD_PWRITEV

// errNotSubmitted means that nothing was written, and that another way may work.
var errNotSubmitted = errors.New("the write was not submitted")

// writeDurable is like pwritev2 with RWF_DSYNC. At least one buffer must have bytes.
func (c *aioContext) writeDurable(fd int, bufs [][]byte, off int64) (int, error) {
	if !c.mu.TryLock() {
		return 0, errNotSubmitted
	}
	defer c.mu.Unlock()
	if c.id == 0 && !c.refused {
		_, _, errno := unix.Syscall(unix.SYS_IO_SETUP, 1, uintptr(unsafe.Pointer(&c.id)), 0)
		c.refused = errno != 0
	}
	if c.refused {
		return 0, errNotSubmitted
	}
	c.vector = appendVector(c.vector[:0], bufs)
	defer clear(c.vector)
	c.request = aioRequest{rwFlags: unix.RWF_DSYNC, opcode: aioWritev, fd: uint32(fd), vector: &c.vector[0],
		count: uint64(len(c.vector)), offset: off}
	list := &c.request
	if n, _, _ := unix.Syscall(unix.SYS_IO_SUBMIT, c.id, 1, uintptr(unsafe.Pointer(&list))); n != 1 {
		return 0, errNotSubmitted
	}
	defer runtime.KeepAlive(bufs)
	for {
		var e aioEvent
		n, _, errno := unix.Syscall6(unix.SYS_IO_GETEVENTS, c.id, 1, 1, uintptr(unsafe.Pointer(&e)), 0, 0)
		switch {
		case n == 1 && e.result < 0:
			return 0, unix.Errno(-e.result)
		case n == 1:
			return int(e.result), nil
		case errno != 0 && errno != unix.EINTR:
			c.destroy()
			return 0, errors.New("wait for the write: " + errno.Error()) // not an Errno: its outcome is unknown
		}
	}
}

// destroy waits for the write in flight, if there is one.
func (c *aioContext) destroy() {
	if c.id != 0 {
		_, _, _ = unix.Syscall(unix.SYS_IO_DESTROY, c.id, 0, 0) // fails only for an unknown id
	}
	c.id, c.refused = 0, true
}

func (c *aioContext) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.destroy()
}
