// Package address opens the sockets that a process listens on, and finds the addresses at which
// others can reach them.
package address

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/accept"
	"firn.io/firn/internal/block"
)

// Listen listens on addr, which is the value of the named flag. If the port is taken, the error has
// kind Busy and says what to do.
func Listen(flag, addr string) (net.Listener, error) {
	l, err := accept.Listen(context.Background(), addr)
	if err != nil {
		return nil, ListenError(flag, addr, err)
	}
	return l, nil
}

// ListenError explains why the process cannot listen on a flag's address.
func ListenError(flag, addr string, err error) error {
	path, socket := strings.CutPrefix(addr, "unix:")
	found, missing := os.Lstat(path)
	switch {
	case socket && missing == nil && found.Mode().Type() != os.ModeSocket:
		what := "a file"
		if found.IsDir() {
			what = "a folder"
		}
		return block.Errorf(block.Invalid,
			"%s %s: %s exists and is not a socket: remove it, or name another path for the socket", flag, addr, what)
	case errors.Is(err, unix.EADDRINUSE):
		return block.Errorf(block.Busy,
			"%s %s: another process listens there; choose another address with %s, or stop that process",
			flag, addr, flag)
	case errors.Is(err, unix.EADDRNOTAVAIL):
		return block.Errorf(block.Invalid,
			"%s %s: this machine has no such address; `ip address` lists those that it has", flag, addr)
	case errors.Is(err, unix.ENOENT):
		return block.Errorf(block.Invalid, "%s %s: there is no such folder for the socket; make it first", flag, addr)
	}
	return block.Wrap(block.Invalid, err, "%s %s", flag, addr)
}

// Listener is a socket whose address others need to know. Addr is the bound address, and Flag is the name of the
// flag that set it. Advertise is the address to give to others, if the flag named by AdvertisedFlag has set one.
type Listener struct {
	Addr           net.Addr
	Flag           string
	Advertise      string
	AdvertisedFlag string
}

// Machine determines the address at which others reach this machine.
type Machine struct {
	// toward lists the endpoints of etcd. All processes of the cluster use etcd, so the network
	// that leads there is most likely the one on which they reach each other.
	toward string
	// addresses returns the addresses of the network interfaces.
	addresses func() ([]net.Addr, error)
	log       *slog.Logger
}

// ThisMachine returns the machine that this process runs on. The argument toward lists the endpoints of its
// etcd.
func ThisMachine(log *slog.Logger, toward string) *Machine {
	return &Machine{toward, net.InterfaceAddrs, log}
}

// routeTime bounds the search for the route to etcd, which may have to resolve names.
const routeTime = 2 * time.Second

// Reaches returns the address at which others reach a listener. That is the advertised address if
// there is one, and otherwise the bound address. If the listener is bound to every address, Reaches
// chooses the address that this machine uses to reach etcd on another machine, or else the machine's
// only address. If there are several addresses and none leads to etcd, the error is of kind Invalid.
func (m Machine) Reaches(ctx context.Context, l Listener) (string, error) {
	if strings.HasPrefix(l.Advertise, "unix:") && l.Flag == "--nbd" {
		return l.Advertise, nil
	}
	if l.Advertise != "" {
		if err := Check(l.AdvertisedFlag, l.Advertise); err != nil {
			return "", err
		}
		if host, _, err := net.SplitHostPort(l.Advertise); err != nil || host == "" ||
			net.ParseIP(host).IsUnspecified() {
			return "", block.Errorf(block.Invalid,
				"%s %s: others cannot reach that; write the HOST:PORT at which they reach %s",
				l.AdvertisedFlag, l.Advertise, l.Flag)
		}
		return l.Advertise, nil
	}
	if !Everywhere(l.Addr) {
		return spelled(l.Addr), nil
	}
	_, port, err := net.SplitHostPort(l.Addr.String())
	if err != nil {
		return "", block.Wrap(block.Internal, err, "address of %s", l.Flag)
	}
	reached := reachedOver(l.Addr)
	if ip := Route(ctx, m.toward); ip.IsValid() && !ip.IsLoopback() && reached(ip) {
		return net.JoinHostPort(ip.String(), port), nil
	}
	own, err := m.own(reached)
	switch {
	case err != nil:
		return "", block.Wrap(block.Unsupported, err, "addresses of this machine")
	case len(own) == 0:
		return net.JoinHostPort("127.0.0.1", port), nil
	case len(own) > 1:
		return "", block.Errorf(block.Invalid,
			"%s listens on every address of this machine, and others must be told one: say which with %s HOST:%s; it has %s",
			l.Flag, l.AdvertisedFlag, port, strings.Join(own, ", "))
	}
	return net.JoinHostPort(own[0], port), nil
}

// nameRetry is the pause before retrying a name that did not resolve to this machine.
const nameRetry = time.Second

// listenByName is like Listen, but waits while the name in addr does not resolve to this machine.
// After a power failure, the name service may start later than the nodes, or return old addresses
// at first.
func listenByName(ctx context.Context, log *slog.Logger, flag, addr string) (net.Listener, error) {
	for told := false; ; told = true {
		l, err := accept.Listen(ctx, addr)
		if err == nil {
			return l, nil
		}
		host, _, _ := net.SplitHostPort(addr)
		var unknown *net.DNSError
		if net.ParseIP(host) != nil || !errors.Is(err, unix.EADDRNOTAVAIL) && !errors.As(err, &unknown) {
			return nil, ListenError(flag, addr, err)
		}
		if !told {
			log.Warn("waiting until the name resolves to this machine; correct it, or give an IP address",
				"flag", flag, "addr", addr, "err", err)
		}
		select {
		case <-time.After(nameRetry):
		case <-ctx.Done():
			return nil, ListenError(flag, addr, err)
		}
	}
}

// NodeAddress checks whether a node can listen on addr, before the node touches its disks. It returns the
// address to advertise. An empty result means that the node should advertise the address that it binds.
func (m Machine) NodeAddress(ctx context.Context, addr, advertise string) (string, error) {
	l, err := listenByName(ctx, m.log, "--listen", addr)
	if err != nil {
		return "", err
	}
	bound := l.Addr()
	if err := l.Close(); err != nil {
		return "", err
	}
	if advertise == "" && !Everywhere(bound) {
		return "", nil
	}
	if _, port, err := net.SplitHostPort(addr); advertise == "" && (err != nil || port == "0") {
		return "", block.Errorf(block.Invalid,
			"--listen %s: others must be told the port: give one, or --advertise HOST:PORT", addr)
	}
	return m.Reaches(ctx, Listener{bound, "--listen", advertise, "--advertise"})
}

// Route returns the address that this machine uses to reach one of some endpoints, separated by commas, or the zero
// Addr if that is unknown.
func Route(ctx context.Context, toward string) netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, routeTime)
	defer cancel()
	for _, endpoint := range strings.Split(toward, ",") {
		endpoint = strings.TrimSpace(endpoint)
		if u, err := url.Parse(endpoint); err == nil && u.Host != "" {
			endpoint = u.Host
		}
		// This sends no packet. Connecting a UDP socket only selects the source address.
		var d net.Dialer
		conn, err := d.DialContext(ctx, "udp", endpoint)
		if err != nil {
			continue
		}
		local := conn.LocalAddr().String()
		conn.Close()
		if ap, err := netip.ParseAddrPort(local); err == nil {
			return ap.Addr().Unmap()
		}
	}
	return netip.Addr{}
}

// reachedOver returns a function that reports whether a listener can be reached at a given IP address. The
// argument is the wildcard address that the listener is bound to, for IPv4, IPv6 or both.
func reachedOver(every net.Addr) func(netip.Addr) bool {
	tcp, ok := every.(*net.TCPAddr)
	only4 := ok && tcp.IP.To4() != nil
	return func(ip netip.Addr) bool { return ip.Is4() || !only4 }
}

// own returns this machine's global unicast addresses, keeping only those for which the filter reached returns
// true.
func (m Machine) own(reached func(netip.Addr) bool) ([]string, error) {
	all, err := m.addresses()
	if err != nil {
		return nil, err
	}
	var own []string
	for _, a := range all {
		p, err := netip.ParsePrefix(a.String())
		if err != nil {
			continue
		}
		if ip := p.Addr().Unmap(); ip.IsGlobalUnicast() && reached(ip) {
			own = append(own, ip.String())
		}
	}
	return own, nil
}

// spelled formats a listener's address in flag syntax. A socket path is made absolute unless that
// would be too long.
func spelled(a net.Addr) string {
	if a.Network() != "unix" {
		return a.String()
	}
	if path, err := filepath.Abs(a.String()); err == nil && len(path) <= MaxSocketPath {
		return "unix:" + path
	}
	return "unix:" + a.String()
}

// Everywhere reports whether a listener accepts connections to every address of the machine.
func Everywhere(a net.Addr) bool {
	tcp, ok := a.(*net.TCPAddr)
	return ok && tcp.IP.IsUnspecified()
}

// Reached returns the address at which a client on this machine reaches a listener.
func Reached(a net.Addr) string {
	if !Everywhere(a) {
		return spelled(a)
	}
	_, port, _ := net.SplitHostPort(a.String())
	return net.JoinHostPort("127.0.0.1", port)
}

// Duplicate returns a second listener on the TCP or Unix socket of l. Closing it leaves l open.
func Duplicate(l net.Listener) (net.Listener, error) {
	file, err := l.(interface{ File() (*os.File, error) }).File()
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return net.FileListener(file)
}
