package nbd

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"firn.io/firn/internal/accept"
)

// DefaultPort is the port that IANA assigned to NBD.
const DefaultPort = "10809"

// Listen listens on "HOST:PORT", "HOST" (with DefaultPort) or "unix:PATH". It replaces a socket
// file on which nobody listens any more. If PATH is anything else, Listen leaves it alone and
// fails.
func Listen(ctx context.Context, addr string) (net.Listener, error) {
	path, unix := strings.CutPrefix(addr, "unix:")
	if !unix {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			addr = net.JoinHostPort(strings.Trim(addr, "[]"), DefaultPort)
		}
		l, err := accept.Listen(ctx, addr)
		if err != nil {
			return nil, fmt.Errorf("listen for NBD on %s: %w", addr, err)
		}
		return l, nil
	}
	var lc net.ListenConfig
	l, err := lc.Listen(ctx, "unix", path)
	if errors.Is(err, syscall.EADDRINUSE) && abandoned(ctx, path) {
		if err = os.Remove(path); err == nil {
			l, err = lc.Listen(ctx, "unix", path)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("listen for NBD on socket %s: %w", path, err)
	}
	return l, nil
}

// abandoned reports whether path is a socket on which nobody listens.
func abandoned(ctx context.Context, path string) bool {
	if st, err := os.Lstat(path); err != nil || st.Mode().Type() != os.ModeSocket {
		return false
	}
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unix", path)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

// URI returns the NBD URI of an export of the server that listens at addr.
func URI(addr net.Addr, export string) string {
	if addr.Network() == "unix" {
		socket := strings.ReplaceAll(url.QueryEscape(addr.String()), "+", "%20") // clients take "+" literally
		return "nbd+unix:///" + url.PathEscape(export) + "?socket=" + socket
	}
	return "nbd://" + addr.String() + "/" + url.PathEscape(export)
}

// prepare sets up an accepted socket: it sets TCP_NODELAY, and turns on keep-alive probes that detect a
// dead peer within about 90 s.
func prepare(nc net.Conn) {
	tcp, ok := nc.(*net.TCPConn)
	if !ok {
		return
	}
	// These fail only on a closed socket, and the first read reports that.
	_ = tcp.SetNoDelay(true)
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 30 * time.Second, Interval: 10 * time.Second,
		Count: 6})
}

// silence is roughly how long it takes to detect a dead peer on a connection that noticeSilence has set up.
const silence = 10 * time.Second

// noticeSilence makes the kernel end the connection soon after the peer has vanished, whether or not data
// is in flight to it.
func noticeSilence(nc net.Conn) {
	tcp, ok := nc.(*net.TCPConn)
	if !ok {
		return
	}
	// These fail only on a closed socket, and the first read reports that.
	_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 4 * time.Second, Interval: 2 * time.Second,
		Count: 3})
	if raw, err := tcp.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(silence/time.Millisecond))
		})
	}
}

// acknowledge makes the kernel send a TCP ACK at once. Some clients, including QEMU, write an option in
// two parts and hold back the second part until the first is acknowledged. A delayed ACK would cost 40
// ms.
func acknowledge(nc net.Conn) {
	tcp, ok := nc.(*net.TCPConn)
	if !ok {
		return
	}
	if raw, err := tcp.SyscallConn(); err == nil {
		// This is only an optimization, so errors are ignored.
		_ = raw.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUICKACK, 1) })
	}
}
