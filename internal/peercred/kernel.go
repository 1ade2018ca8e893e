package peercred

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// The sizes of struct inet_diag_req_v2 and struct inet_diag_msg: see sock_diag(7).
const diagRequestBytes, diagAnswerBytes = 56, 72

// procAttempts limits the searches in /proc, whose lists may skip a socket while others come and go.
const procAttempts = 3

var native = binary.NativeEndian

// diagnose asks the kernel for the TCP socket at from that is connected to to. It does not block.
func diagnose(from, to netip.AddrPort) (s socket, found bool) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return s, false
	}
	defer unix.Close(fd)
	if unix.Sendto(fd, diagRequest(from, to), 0, &unix.SockaddrNetlink{}) != nil {
		return s, false
	}
	var p [unix.SizeofNlMsghdr + diagAnswerBytes]byte // the attributes that follow are cut off
	n, sender, err := unix.Recvfrom(fd, p[:], unix.MSG_DONTWAIT)
	if kernel, ok := sender.(*unix.SockaddrNetlink); err != nil || !ok || kernel.Pid != 0 || n < len(p) ||
		native.Uint16(p[4:]) != unix.SOCK_DIAG_BY_FAMILY {
		return s, false
	}
	answer := p[unix.SizeofNlMsghdr:]
	return socket{state: answer[1], uid: native.Uint32(answer[64:]), inode: native.Uint32(answer[68:])}, true
}

func diagRequest(from, to netip.AddrPort) []byte {
	p := make([]byte, unix.SizeofNlMsghdr+diagRequestBytes)
	native.PutUint32(p, uint32(len(p)))
	native.PutUint16(p[4:], unix.SOCK_DIAG_BY_FAMILY)
	native.PutUint16(p[6:], unix.NLM_F_REQUEST)
	r := p[unix.SizeofNlMsghdr:]
	if r[0], r[1] = unix.AF_INET6, unix.IPPROTO_TCP; from.Addr().Is4() {
		r[0] = unix.AF_INET // also finds IPv6 sockets with mapped addresses
	}
	native.PutUint32(r[4:], math.MaxUint32) // any state
	binary.BigEndian.PutUint16(r[8:], from.Port())
	binary.BigEndian.PutUint16(r[10:], to.Port())
	copy(r[12:], from.Addr().AsSlice())
	copy(r[28:], to.Addr().AsSlice())
	if link, err := net.InterfaceByName(from.Addr().Zone()); err == nil {
		native.PutUint32(r[44:], uint32(link.Index))
	}
	native.PutUint64(r[48:], math.MaxUint64) // any cookie
	return p
}

// searchProc is like diagnose, but reads the lists of all sockets. The result is zero if it finds none.
func searchProc(from, to netip.AddrPort) socket {
	for range procAttempts {
		for path, ipBytes := range map[string]int{"/proc/self/net/tcp": net.IPv4len,
			"/proc/self/net/tcp6": net.IPv6len} {
			if ipBytes < from.Addr().BitLen()/8 {
				continue
			}
			f, err := os.Open(path)
			if err != nil {
				continue
			}
			s, found := searchList(f, procAddress(from, ipBytes), procAddress(to, ipBytes))
			if f.Close(); found {
				return s
			}
		}
	}
	return socket{}
}

// procAddress writes an address as /proc/net/tcp or tcp6 does.
func procAddress(a netip.AddrPort, ipBytes int) string {
	ip, text := a.Addr().As16(), ""
	for at := len(ip) - ipBytes; at < len(ip); at += 4 {
		text += fmt.Sprintf("%08X", native.Uint32(ip[at:]))
	}
	return fmt.Sprintf("%s:%04X", text, a.Port())
}

func searchList(list io.Reader, from, to string) (s socket, found bool) {
	for lines := bufio.NewScanner(list); lines.Scan(); {
		f := strings.Fields(lines.Text())
		if len(f) < 10 || f[1] != from || f[2] != to {
			continue
		}
		state, noState := strconv.ParseUint(f[3], 16, 8)
		uid, noUID := strconv.ParseUint(f[7], 10, 32)
		inode, noInode := strconv.ParseUint(f[9], 10, 64)
		if noState == nil && noUID == nil && noInode == nil {
			return socket{uint8(state), uint32(uid), uint32(inode)}, true
		}
	}
	return s, false
}
