package address

import (
	"net"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
)

// MaxSocketPath is the longest path that the kernel accepts for a Unix socket, in bytes.
const MaxSocketPath = 107

// Check returns an error if flag does not accept addr. All flags accept HOST:PORT. --nbd and
// --gateway also accept unix:PATH, and --http accepts "", which means not to listen. For other
// flags "" is an error, because it would mean every address.
func Check(flag, addr string) error {
	path, unix := strings.CutPrefix(addr, "unix:")
	switch {
	case unix && flag != "--nbd" && flag != "--gateway":
	case unix && path == "":
		return block.Errorf(block.Invalid, "%s %s: write it as unix:PATH", flag, addr)
	case unix && len(path) > MaxSocketPath:
		return block.Errorf(block.Invalid,
			"%s %s: a socket's path has at most %d bytes, this one has %d: use a shorter one, such as unix:/run/firn.sock",
			flag, addr, MaxSocketPath, len(path))
	case unix, addr == "" && flag == "--http":
		return nil
	case addr == "":
		return block.Errorf(block.Invalid, "%s is empty: write it as HOST:PORT, or leave it out", flag)
	}
	if _, err := strconv.ParseUint(addr, 10, 16); err == nil {
		return block.Errorf(block.Invalid, "%s %s: write it as HOST:PORT, such as 127.0.0.1:%s", flag, addr, addr)
	}
	_, port, err := net.SplitHostPort(addr)
	if err != nil && flag == "--nbd" {
		return nil // without a port, NBD's default port is used
	}
	if err != nil {
		return block.Errorf(block.Invalid, "%s %s: write it as HOST:PORT", flag, addr)
	}
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return block.Errorf(block.Invalid, "%s %s: %q is not a port; use 1 to 65535", flag, addr, port)
	}
	return nil
}

// IsLoopback reports whether an address for listening or dialing is on the loopback interface.
func IsLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	if host == "localhost" {
		return true
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}

// SameMachine reports whether the two ends of a connection show that it is one of TCP within this machine.
func SameMachine(remote, local net.Addr) bool {
	from, _ := remote.(*net.TCPAddr)
	to, _ := local.(*net.TCPAddr)
	return from != nil && to != nil && (from.IP.IsLoopback() || from.IP.Equal(to.IP))
}
