package attach

import (
	"errors"
	"net"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// keepIdle, keepEvery (both in seconds) and keepTries are the TCP keep-alive settings, which detect a dead
	// idle connection. The constant silence is the timeout for a connection with unacknowledged data (see the
	// function silent).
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
	if err := enableKeepAlive(nc); err != nil {
		return -1, err
	}
	fd := -1
	controlErr := rc.Control(func(s uintptr) { fd, err = unix.FcntlInt(s, unix.F_DUPFD_CLOEXEC, 3) })
	return fd, errors.Join(controlErr, err)
}

// enableKeepAlive turns on keep-alive probes for a TCP connection, so that a dead peer is detected.
func enableKeepAlive(nc net.Conn) error {
	var err error
	controlErr := onSocket(nc, func(fd int) { err = setKeepAlive(fd) })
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

func setKeepAlive(fd int) error {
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

// Silent reports whether the peer of a TCP connection has acknowledged nothing for the time limit, although data
// was sent to it repeatedly.
func Silent(conn net.Conn, limit time.Duration) (is bool) {
	_ = onSocket(conn, func(fd int) { is = silent(fd, limit) }) // a closed connection is not silent
	return is
}

// silent reports whether the server has acknowledged nothing for too long, although data was sent to it
// repeatedly. TCP_USER_TIMEOUT cannot be used for this: it would also end the connection to a server that
// acknowledges data but does not read it. Firn's servers stop reading while their storage is stalled.
func silent(fd int, limit time.Duration) bool {
	i, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
	return err == nil && unheard(i, limit)
}

func unheard(i *unix.TCPInfo, limit time.Duration) bool {
	// One unanswered zero-window probe proves nothing: it may have been sent just now.
	return (i.Retransmits > 0 || i.Probes > 1) && int64(i.Last_ack_recv) >= limit.Milliseconds()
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
func (s *connSlot) release() {
	if s.fd >= 0 {
		if s.dead {
			shutdown(s.fd)
		}
		unix.Close(s.fd)
		s.fd = -1
	}
}

// connWatch detects when one of a device's connections ends. It must not wake up for incoming data, but
// Go's poller cannot distinguish data from a hangup on a socket. So the sockets are registered, for
// hangups only, in a separate epoll instance, and Go's poller waits on that instance. A blocking poll
// would cost a thread for each device.
type connWatch struct {
	d     *Device
	epoll *os.File
	fd    int           // of epoll
	over  chan struct{} // closed when run has returned
}

func newWatch(d *Device) (*connWatch, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("epoll_create1", err)
	}
	if err := unix.SetNonblock(fd, true); err != nil { // otherwise Go does not poll the file
		return nil, errors.Join(os.NewSyscallError("fcntl", err), unix.Close(fd))
	}
	w := &connWatch{d: d, epoll: os.NewFile(uintptr(fd), "epoll"), fd: fd, over: make(chan struct{})}
	w.add()
	go w.run()
	return w, nil
}

// add watches the sockets that are new. None has to be removed: each is reported once, and epoll forgets
// it when both this process and the driver have closed it.
func (w *connWatch) add() {
	w.d.mu.Lock()
	defer w.d.mu.Unlock()
	for _, s := range w.d.slots {
		if s.dead || s.fd < 0 {
			continue
		}
		event := unix.EpollEvent{Events: unix.EPOLLRDHUP | unix.EPOLLONESHOT}
		if err := unix.EpollCtl(w.fd, unix.EPOLL_CTL_ADD, s.fd, &event); err != nil && err != unix.EEXIST {
			w.failed(err)
		}
	}
}

func (w *connWatch) failed(err error) {
	w.d.cfg.Log.Error("cannot watch the connections: lost ones are noticed late", "err", err)
}

func (w *connWatch) close() {
	w.epoll.SetReadDeadline(time.Unix(1, 0)) // stops w.run; if this call fails, w.run has failed too
	<-w.over
	w.epoll.Close()
}

// run notifies Device.Run of each socket that has ended, until connWatch.close is called.
func (w *connWatch) run() {
	defer close(w.over)
	var waitErr error
	rc, err := w.epoll.SyscallConn()
	if err == nil {
		err = rc.Read(func(fd uintptr) (done bool) {
			for {
				var events [MaxConnections]unix.EpollEvent
				switch n, err := unix.EpollWait(int(fd), events[:], 0); {
				case err == unix.EINTR:
				case err != nil || n == 0:
					waitErr = err
					return err != nil
				default:
					w.d.hurts()
				}
			}
		})
	}
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		w.failed(errors.Join(err, waitErr))
	}
}
