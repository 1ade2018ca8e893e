// Package accepttest gives tests loopback ports that no other process takes.
package accepttest

import (
	"fmt"
	"testing"

	"golang.org/x/sys/unix"
)

// Refusing returns a loopback address that refuses connections until the test ends. Its port is
// bound, but nobody listens there. So no other process can take the port and receive the test's
// messages.
func Refusing(t testing.TB) string {
	t.Helper()
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unix.Close(fd) })
	if err := unix.Bind(fd, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}); err != nil {
		t.Fatal(err)
	}
	bound, err := unix.Getsockname(fd)
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("127.0.0.1:%d", bound.(*unix.SockaddrInet4).Port)
}
