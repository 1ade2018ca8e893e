package ring

import (
	"errors"
	"fmt"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// ringEntries is the most reads that one ring has in flight. Its completion queue is twice as long,
// and so never overflows.
const ringEntries = 64

// From linux/io_uring.h.
const (
	opRead               = 22
	setupCoopTaskrun     = 1 << 8 // since Linux 5.19: a completion does not interrupt a running thread
	featureNativeWorkers = 1 << 9 // since Linux 5.12, which has all else that is used here
	enterGetEvents       = 1
	offsetOfEntries      = 0x10000000
)

// parameters is struct io_uring_params.
type parameters struct {
	sqEntries, cqEntries, flags, _, _, features uint32
	_                                           [4]uint32

	sq struct{ head, tail, _, _, _, _, array, _, _, _ uint32 }
	cq struct{ head, tail, _, _, _, entries, _, _, _, _ uint32 }
}

// submission is struct io_uring_sqe.
type submission struct {
	opcode  uint8
	fd      int32
	offset  int64
	address uint64
	bytes   uint32
	_       uint32
	tag     uint64
	_       [3]uint64
}

// completion is struct io_uring_cqe.
type completion struct {
	tag    uint64
	result int32
	_      uint32
}

// kernelRing is one io_uring. One thread at a time uses it.
type kernelRing struct {
	fd       int
	mappings [][]byte

	sqHead, sqTail, cqHead, cqTail *atomic.Uint32
	submissions                    []submission
	completions                    []completion
}

var errOldKernel = errors.New("io_uring of Linux 5.12 or later is missing")

func newKernelRing() (*kernelRing, error) {
	var p parameters
	fd, errno := uintptr(0), unix.EINVAL
	for _, flags := range []uint32{setupCoopTaskrun, 0} {
		if errno == unix.EINVAL {
			p = parameters{flags: flags}
			fd, _, errno = unix.Syscall(unix.SYS_IO_URING_SETUP, ringEntries, uintptr(unsafe.Pointer(&p)), 0)
		}
	}
	if errno != 0 {
		return nil, refusal(errno)
	}
	r := &kernelRing{fd: int(fd)}
	if err := r.attach(&p); err != nil {
		r.close()
		return nil, err
	}
	return r, nil
}

func refusal(err error) error {
	switch err {
	case unix.ENOSYS:
		return errors.New("the kernel lacks io_uring, or a seccomp filter hides it")
	case unix.EPERM, unix.EACCES:
		return errors.New("io_uring is forbidden, by kernel.io_uring_disabled, seccomp or a security module")
	}
	return fmt.Errorf("set up io_uring: %w", err)
}

// attach maps the queues, and tries whether the ring may be entered.
func (r *kernelRing) attach(p *parameters) error {
	if p.features&featureNativeWorkers == 0 {
		return errOldKernel
	}
	for _, part := range []struct{ offset, bytes uint32 }{
		{0, max(p.sq.array+4*p.sqEntries, p.cq.entries+p.cqEntries*uint32(unsafe.Sizeof(completion{})))},
		{offsetOfEntries, p.sqEntries * uint32(unsafe.Sizeof(submission{}))},
	} {
		m, err := unix.Mmap(r.fd, int64(part.offset), int(part.bytes), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		if err != nil {
			return refusal(err)
		}
		r.mappings = append(r.mappings, m)
	}
	word := func(at uint32) *atomic.Uint32 { return (*atomic.Uint32)(unsafe.Pointer(&r.mappings[0][at])) }
	r.sqHead, r.sqTail, r.cqHead, r.cqTail = word(p.sq.head), word(p.sq.tail), word(p.cq.head), word(p.cq.tail)
	r.completions = unsafe.Slice((*completion)(unsafe.Pointer(&r.mappings[0][p.cq.entries])), p.cqEntries)
	r.submissions = unsafe.Slice((*submission)(unsafe.Pointer(&r.mappings[1][0])), p.sqEntries)
	for i := range p.sqEntries {
		word(p.sq.array + 4*i).Store(i)
	}
	if errno := r.enter(0, 0); errno != 0 {
		return refusal(errno)
	}
	return nil
}

func (r *kernelRing) close() {
	for _, m := range r.mappings {
		_ = unix.Munmap(m) // fails only for what is not mapped
	}
	unix.Close(r.fd)
}

func (r *kernelRing) enter(submit uint32, await int) unix.Errno {
	_, _, errno := unix.Syscall6(unix.SYS_IO_URING_ENTER, uintptr(r.fd), uintptr(submit), uintptr(await),
		enterGetEvents, 0, 0)
	return errno
}

// push queues a read. buf must not be on a stack, and the caller must keep it until the read has ended.
func (r *kernelRing) push(tag, fd int, off int64, buf []byte) {
	tail := r.sqTail.Load()
	r.submissions[tail%ringEntries] = submission{opcode: opRead, fd: int32(fd), offset: off,
		address: uint64(uintptr(unsafe.Pointer(unsafe.SliceData(buf)))), bytes: uint32(len(buf)), tag: uint64(tag)}
	r.sqTail.Store(tail + 1)
}

// submit starts the queued reads. Those that the kernel does not take are withdrawn, and end without bytes.
func (r *kernelRing) submit(ended func(tag, bytes int)) {
	tail := r.sqTail.Load()
	_ = r.enter(tail-r.sqHead.Load(), 0) // the head shows what was taken
	head := r.sqHead.Load()
	r.sqTail.Store(head)
	for ; head != tail; head++ {
		ended(int(r.submissions[head%ringEntries].tag), 0)
	}
}

// wait returns when n reads can be reaped, or earlier.
func (r *kernelRing) wait(n int) {
	if errno := r.enter(0, n); errno != 0 && errno != unix.EINTR {
		// The kernel has the buffers, so giving up is no choice. Completions arrive without the call, too.
		_, _ = unix.Poll([]unix.PollFd{{Fd: int32(r.fd), Events: unix.POLLIN}}, -1) // the caller looks again
	}
}

// reap reports the reads that have ended. One that failed has no bytes.
func (r *kernelRing) reap(ended func(tag, bytes int)) {
	for head := r.cqHead.Load(); head != r.cqTail.Load(); head++ {
		c := r.completions[head%uint32(len(r.completions))]
		r.cqHead.Store(head + 1)
		ended(int(c.tag), max(0, int(c.result)))
	}
}
