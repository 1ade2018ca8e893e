package attach

import (
	"errors"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// keepIdle and keepEvery, in seconds, and keepTries are the TCP keep-alive settings, which detect a
	// dead idle connection. silence is the timeout for a connection with unacknowledged data: see silent.
	keepIdle  = 5
	keepEvery = 3
	keepTries = 3
	silence   = 15 * time.Second
)

// socketOf returns a descriptor of nc's socket that Go's poller does not watch. Otherwise each
// reply of the server would wake the poller.
func socketOf(nc net.Conn) (int, error) {
	sc, ok := nc.(syscall.Conn)
	if !ok {
		return -1, errors.New("the connection is not a socket")
	}
	rc, err := sc.SyscallConn()
	if err != nil {
		return -1, err
	}
	if err := patience(nc); err != nil {
		return -1, err
	}
	fd := -1
	controlErr := rc.Control(func(s uintptr) { fd, err = unix.FcntlInt(s, unix.F_DUPFD_CLOEXEC, 3) })
	return fd, errors.Join(controlErr, err)
}

// patience turns on keep-alive probes for a TCP connection, so that a dead peer is detected.
func patience(nc net.Conn) error {
	var err error
	controlErr := onSocket(nc, func(fd int) { err = setPatience(fd) })
	return errors.Join(controlErr, err)
}

// onSocket calls f with the socket of a TCP connection. For other connections it does nothing.
func onSocket(nc net.Conn, f func(fd int)) error {
	tcp, ok := nc.(*net.TCPConn)
	if !ok {
		return nil
	}
	rc, err := tcp.SyscallConn()
	if err != nil {
		return err
	}
	return rc.Control(func(s uintptr) { f(int(s)) })
}

func setPatience(fd int) error {
	for _, o := range []struct{ level, name, value int }{
		{unix.SOL_SOCKET, unix.SO_KEEPALIVE, 1}, {unix.IPPROTO_TCP, unix.TCP_NODELAY, 1},
		{unix.IPPROTO_TCP, unix.TCP_KEEPIDLE, keepIdle}, {unix.IPPROTO_TCP, unix.TCP_KEEPINTVL, keepEvery},
		{unix.IPPROTO_TCP, unix.TCP_KEEPCNT, keepTries},
	} {
		if err := unix.SetsockoptInt(fd, o.level, o.name, o.value); err != nil {
			return os.NewSyscallError("setsockopt", err)
		}
	}
	return nil
}

// silent reports whether the server has acknowledged nothing for too long, although data was sent to it
// repeatedly. TCP_USER_TIMEOUT cannot be used for this: it would also end the connection to a server that
// acknowledges data but does not read it. Firn's servers stop reading while their storage is stalled.
func silent(fd int) bool {
	i, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && unheard(i)
}

func unheard(i *unix.TCPInfo) bool {
	// One unanswered zero-window probe proves nothing: it may have been sent just now.
	return (i.Retransmits > 0 || i.Probes > 1) && int64(i.Last_ack_recv) >= silence.Milliseconds()
}

const hangup = unix.POLLRDHUP | unix.POLLHUP | unix.POLLERR | unix.POLLNVAL

// gone reports whether the connection has ended. It returns false for an unknown socket (-1).
func gone(fd int) bool {
	if fd < 0 {
		return false
	}
	p := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}
	n, err := unix.Poll(p, 0)
	return err == nil && n > 0 && p[0].Revents&hangup != 0
}

// shutdown shuts the socket down. Closing fd would not end the connection, because the kernel has its own
// descriptor.
func shutdown(fd int) { unix.Shutdown(fd, unix.SHUT_RDWR) }

func shut(fd int) {
	shutdown(fd)
	unix.Close(fd)
}

// release closes this process's descriptor of the slot's socket. If the slot is dead, it shuts the socket
// down first.
func (s *slot) release() {
	if s.fd >= 0 {
		if s.dead {
			shutdown(s.fd)
		}
		unix.Close(s.fd)
		s.fd = -1
	}
}

// watch detects when one of a device's connections ends.
type watch struct {
	d *Device
	// r becomes readable when the sockets have changed, or when the watch is closed.
	r, w   int
	closed atomic.Bool
	over   chan struct{} // closed when run has returned
}

func newWatch(d *Device) (*watch, error) {
	var p [2]int
	if err := unix.Pipe2(p[:], unix.O_CLOEXEC|unix.O_NONBLOCK); err != nil {
		return nil, os.NewSyscallError("pipe2", err)
	}
	w := &watch{d: d, r: p[0], w: p[1], over: make(chan struct{})}
	go w.run()
	return w, nil
}

// wake makes the watch look at the sockets again.
func (w *watch) wake() { unix.Write(w.w, []byte{0}) }

func (w *watch) close() {
	w.closed.Store(true)
	w.wake()
	<-w.over
	unix.Close(w.r)
	unix.Close(w.w)
}

// run polls duplicates of the sockets, because the device may close its own at any time. The poll wakes
// when a connection ends, but not when data arrives.
func (w *watch) run() {
	defer close(w.over)
	for !w.closed.Load() {
		polled := []unix.PollFd{{Fd: int32(w.r), Events: unix.POLLIN}}
		w.d.mu.Lock()
		for _, s := range w.d.slots {
			if s.dead || s.fd < 0 {
				continue
			}
			if fd, err := unix.FcntlInt(uintptr(s.fd), unix.F_DUPFD_CLOEXEC, 3); err == nil {
				polled = append(polled, unix.PollFd{Fd: int32(fd), Events: unix.POLLRDHUP})
			}
		}
		w.d.mu.Unlock()
		w.await(polled)
		for _, p := range polled[1:] {
			forget(p.Fd)
		}
	}
}

// await polls until wake is called. When a socket's connection ends, await notifies Run and keeps polling
// the other sockets.
func (w *watch) await(polled []unix.PollFd) {
	for {
		_, err := unix.Poll(polled, -1)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			w.d.cfg.Log.Error("cannot watch the connections: lost ones are noticed late", "err", err)
			return
		}
		if polled[0].Revents != 0 {
			var p [64]byte
			unix.Read(w.r, p[:])
			return
		}
		for i := range polled[1:] {
			if p := &polled[1+i]; p.Revents&hangup != 0 {
				forget(p.Fd)
				p.Fd = -1 // poll ignores it from now on
				w.d.hurts()
			}
		}
	}
}

func forget(fd int32) {
	if fd >= 0 {
		unix.Close(int(fd))
	}
}
