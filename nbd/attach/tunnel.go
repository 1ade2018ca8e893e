package attach

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// tunnelBytes is the buffer size for each direction of a tunnel. It is the size of a TLS record:
// crypto/tls reads and writes one at a time anyway, and a process may have hundreds of tunnels.
const tunnelBytes = 16 << 10

// tlsTunnels carry data between the kernel, which does not support TLS, and the servers. When one of a
// tunnel's two connections ends, the tunnel ends the other. The kernel then repeats the unanswered
// requests, as after any lost connection.
type tlsTunnels struct {
	mu     sync.Mutex
	live   map[*tlsTunnel]struct{}
	closed bool
	over   sync.WaitGroup
}

type tlsTunnel struct {
	server *tls.Conn
	kernel net.Conn
}

// end closes both connections. It sends no TLS closing alert, which could block if nobody reads.
func (t *tlsTunnel) end() {
	t.server.NetConn().Close()
	t.kernel.Close()
}

// open starts a tunnel to server and returns the kernel's end of it. The tunnel owns server from
// then on.
func (ts *tlsTunnels) open(server *tls.Conn) (fd int, err error) {
	if err := enableKeepAlive(server.NetConn()); err != nil {
		return -1, errors.Join(err, server.NetConn().Close())
	}
	var pair [2]int
	if pair, err = unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0); err != nil {
		return -1, errors.Join(os.NewSyscallError("socketpair", err), server.NetConn().Close())
	}
	file := os.NewFile(uintptr(pair[1]), "tunnel")
	kernel, err := net.FileConn(file)
	file.Close()
	if err != nil {
		unix.Close(pair[0])
		return -1, errors.Join(err, server.NetConn().Close())
	}
	t := &tlsTunnel{server, kernel}
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if ts.closed {
		unix.Close(pair[0])
		t.end()
		return -1, net.ErrClosed
	}
	if ts.live == nil {
		ts.live = map[*tlsTunnel]struct{}{}
	}
	ts.live[t] = struct{}{}
	ts.over.Go(func() { ts.carry(t, server, kernel) })
	ts.over.Go(func() { ts.carry(t, kernel, server) })
	return pair[0], nil
}

// carry copies one direction until the tunnel ends.
func (ts *tlsTunnels) carry(t *tlsTunnel, to io.Writer, from io.Reader) {
	// The structs hide WriteTo and ReadFrom, which would use their own buffers.
	io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, tunnelBytes))
	t.end()
	ts.mu.Lock()
	delete(ts.live, t)
	ts.mu.Unlock()
}

// dropSilent ends the tunnels whose server has stopped acknowledging data (see silent).
func (ts *tlsTunnels) dropSilent() {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for t := range ts.live {
		if Silent(t.server.NetConn(), silence) {
			t.end()
		}
	}
}

// close ends all tunnels and waits for them.
func (ts *tlsTunnels) close() {
	ts.mu.Lock()
	ts.closed = true
	for t := range ts.live {
		t.end()
	}
	ts.mu.Unlock()
	ts.over.Wait()
}
