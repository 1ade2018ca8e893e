package peercred

import (
	"bytes"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// overflowUID is what the kernel reports for all users that this process's user namespace lacks.
const overflowUID = 65534

// socket is what the kernel says about a TCP socket.
type socket struct {
	state      uint8
	uid, inode uint32
}

// owned reports whether uid can be trusted. A socket that its process has closed lingers with uid 0, and the search
// for one that is gone finds whatever listens on its port.
func (s socket) owned() bool { return s.state == unix.BPF_TCP_ESTABLISHED && s.inode != 0 }

// owner returns the user who made the socket at the other end of nc, if that is in this network namespace.
func owner(nc net.Conn) (uid uint32, ok bool) {
	if here, there, tcp := ends(nc); tcp {
		s, found := diagnose(there, here)
		if !found {
			// A kernel without the module tcp_diag gives the same answer for all sockets, this one's included.
			if _, works := diagnose(here, there); !works && Local(nc) {
				s = searchProc(there, here)
			}
		}
		uid, ok = s.uid, s.owned()
	} else {
		uid, ok = unixOwner(nc)
	}
	return uid, ok && (uid != overflowUID || seesAllUsers())
}

func seesAllUsers() bool {
	text, err := os.ReadFile("/proc/self/uid_map")
	return os.IsNotExist(err) || bytes.Contains(text, []byte(" 4294967295"))
}

func unixOwner(nc net.Conn) (uid uint32, ok bool) {
	c, isSocket := nc.(syscall.Conn)
	if !isSocket {
		return 0, false
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return 0, false
	}
	err = raw.Control(func(fd uintptr) {
		if cred, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
			uid, ok = cred.Uid, true
		}
	})
	return uid, ok && err == nil
}

// ends returns the addresses of a TCP connection. IPv4 addresses are never mapped to IPv6.
func ends(nc net.Conn) (here, there netip.AddrPort, tcp bool) {
	local, _ := nc.LocalAddr().(*net.TCPAddr)
	remote, _ := nc.RemoteAddr().(*net.TCPAddr)
	plain := func(a netip.AddrPort) netip.AddrPort { return netip.AddrPortFrom(a.Addr().Unmap(), a.Port()) }
	return plain(local.AddrPort()), plain(remote.AddrPort()), local != nil && remote != nil
}

// Local reports whether a connection may come from this machine. In doubt, it does.
func Local(nc net.Conn) bool {
	here, there, tcp := ends(nc)
	if !tcp || here.Addr().IsLoopback() || there.Addr().IsLoopback() || here.Addr() == there.Addr() {
		return true
	}
	own, err := net.InterfaceAddrs()
	return err != nil || slices.ContainsFunc(own, func(a net.Addr) bool {
		n, ok := a.(*net.IPNet)
		return ok && n.IP.Equal(there.Addr().AsSlice())
	})
}
