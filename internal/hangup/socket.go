package hangup

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// Seen reports whether either end has closed a socket, even if unread data precedes that. It returns false for a
// connection that is not a socket.
func Seen(nc net.Conn) (closed bool) {
	err := control(nc, func(fd uintptr) {
		p := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}
		n, err := unix.Poll(p, 0)
		closed = err == nil && n > 0 && p[0].Revents&(unix.POLLRDHUP|unix.POLLHUP|unix.POLLERR) != 0
	})
	return closed || err != nil
}

// Unread returns how many bytes wait in a socket. It returns 0 for anything but an open socket.
func Unread(nc net.Conn) (n int) {
	_ = control(nc, func(fd uintptr) { n, _ = unix.IoctlGetInt(int(fd), unix.SIOCINQ) })
	return n
}

func control(nc net.Conn, f func(fd uintptr)) error {
	sc, ok := nc.(syscall.Conn)
	if !ok {
		return nil
	}
	rc, err := sc.SyscallConn()
	if err != nil {
		return err
	}
	return rc.Control(f)
}
