package accepttest

import (
	"fmt"
	"syscall"
)

// FreePort reserves a TCP port on the loopback address. As long as this process lives, the kernel gives
// the port only to programs that bind it explicitly. So the port stays free while its server restarts.
// Nor is it reused by the next test, while clients of this test may still be running.
func FreePort() (int, error) {
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	// The socket is bound but never listens. The kernel then does not choose its port for other listeners or
	// for outgoing connections, but a server can still listen on the port. For that, this socket and the
	// server's both need SO_REUSEADDR. Servers set it anyway.
	err = syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	if err == nil {
		err = syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}})
	}
	if err != nil {
		syscall.Close(fd)
		return 0, fmt.Errorf("take a port: %w", err)
	}
	at, err := syscall.Getsockname(fd)
	if err != nil {
		return 0, err
	}
	return at.(*syscall.SockaddrInet4).Port, nil
}
