package doctor

import (
	"context"
	"encoding/hex"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// listeningSocket is a TCP socket that somebody listens on.
type listeningSocket struct {
	addr  netip.AddrPort
	inode string
}

// listeners reads the kernel's tables of sockets.
func (p *checkSubject) listeners() (out []listeningSocket) {
	for _, table := range []string{"tcp", "tcp6"} {
		text, err := os.ReadFile(p.path("proc/net/" + table))
		if err != nil {
			continue // without IPv6 there is no such table
		}
		for line := range strings.Lines(string(text)) {
			const address, status, inode = 1, 3, 9
			fields := strings.Fields(line)
			if len(fields) <= inode || fields[status] != "0A" { // TCP_LISTEN
				continue
			}
			if at, err := parseSocket(fields[address]); err == nil {
				out = append(out, listeningSocket{at, fields[inode]})
			}
		}
	}
	return out
}

// parseSocket parses an address as /proc/net/tcp has it: in hexadecimal, each 32 bits of the IP
// address in the byte order of the processor, which is little-endian wherever Firn runs.
func parseSocket(text string) (netip.AddrPort, error) {
	host, port, _ := strings.Cut(text, ":")
	n, err := strconv.ParseUint(port, 16, 16)
	if err != nil {
		return netip.AddrPort{}, err
	}
	raw, err := hex.DecodeString(host)
	if err != nil {
		return netip.AddrPort{}, err
	}
	for word := range slices.Chunk(raw, 4) {
		slices.Reverse(word)
	}
	ip, valid := netip.AddrFromSlice(raw)
	if !valid {
		return netip.AddrPort{}, fmt.Errorf("%q is no address", text)
	}
	return netip.AddrPortFrom(ip.Unmap(), uint16(n)), nil
}

// holder returns the process that has a socket, or "" if that cannot be seen.
func (p *checkSubject) holder(inode string) (name, pid string) {
	links, _ := filepath.Glob(p.path("proc/[0-9]*/fd/*")) // the pattern is valid
	for _, link := range links {
		if to, err := os.Readlink(link); err == nil && to == "socket:["+inode+"]" {
			process := filepath.Dir(filepath.Dir(link))
			comm, _ := os.ReadFile(filepath.Join(process, "comm")) // the pid is enough if this fails
			return strings.TrimSpace(string(comm)), filepath.Base(process)
		}
	}
	return "", ""
}

// collides reports whether l keeps others from listening on host and port. If host is a name, it
// counts as any address.
func (l listeningSocket) collides(host string, port uint16) bool {
	ip, err := netip.ParseAddr(host)
	if host == "localhost" {
		ip, err = netip.AddrFrom4([4]byte{127, 0, 0, 1}), nil
	}
	return l.addr.Port() == port && (err != nil || ip.IsUnspecified() || l.addr.Addr().IsUnspecified() ||
		ip.Unmap() == l.addr.Addr())
}

func checkPorts(_ context.Context, p *checkSubject) (out []Finding) {
	all := p.listeners()
	for _, want := range p.ports {
		if want.addr == "" || strings.HasPrefix(want.addr, "unix:") {
			continue
		}
		host, service, err := net.SplitHostPort(want.addr)
		if err != nil {
			host, service = strings.Trim(want.addr, "[]"), want.usual
		}
		n, err := strconv.ParseUint(service, 10, 16)
		if err != nil || n == 0 {
			continue
		}
		f := Finding{State: OK, What: fmt.Sprintf("%s %s is free", want.flag, want.addr)}
		if i := slices.IndexFunc(all, func(l listeningSocket) bool { return l.collides(host, uint16(n)) }); i >= 0 {
			switch name, pid := p.holder(all[i].inode); {
			case strings.Contains(name, "firn"):
				f.What = fmt.Sprintf("%s %s: firn serves there (process %s)", want.flag, want.addr, pid)
			case pid == "":
				f = Finding{
					State: Warn,
					What: fmt.Sprintf("%s %s: a process of another user listens there, which may be Firn",
						want.flag, want.addr),
					Remedy: fmt.Sprintf("sudo ss -ltnp sport = :%d", n),
				}
			case name == "docker-proxy":
				f = Finding{State: Warn,
					What:   fmt.Sprintf("%s %s: a container has this port, which may be Firn's", want.flag, want.addr),
					Remedy: fmt.Sprintf("docker ps --filter publish=%d", n)}
			default:
				f = Finding{State: Fail,
					What: fmt.Sprintf("%s %s: %s (process %s) listens there", want.flag, want.addr, name, pid),
					Remedy: fmt.Sprintf("give Firn another port (`%s %s`), or stop that process", want.flag,
						net.JoinHostPort(host, strconv.FormatUint(min(n+1, 65535), 10)))}
			}
		}
		out = append(out, f)
	}
	return out
}
