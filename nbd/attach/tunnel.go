package attach

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// tunnelBuffer holds the data of one TLS record.
type tunnelBuffer [16 << 10]byte

// tunnelBuffers are taken only while data moves, because a process may have hundreds of tunnels.
var tunnelBuffers = sync.Pool{New: func() any { return new(tunnelBuffer) }}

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
	socket *recordConn // below server
	kernel *net.UnixConn
}

// end closes both connections. It sends no TLS closing alert, which could block if nobody reads.
func (t *tlsTunnel) end() {
	t.socket.Close()
	t.kernel.Close()
}

// open starts a tunnel to server and returns the kernel's end of it. The tunnel owns server from
// then on. server must run over byRecords.
func (ts *tlsTunnels) open(server *tls.Conn) (fd int, err error) {
	socket := server.NetConn().(*recordConn)
	if err := enableKeepAlive(socket.Conn); err != nil {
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
	t := &tlsTunnel{server, socket, kernel.(*net.UnixConn)}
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
	ts.over.Go(func() { ts.carry(t, t.toServer) })
	ts.over.Go(func() { ts.carry(t, t.toKernel) })
	return pair[0], nil
}

// toKernel copies from the server until either connection fails. Each read takes a whole record, so crypto/tls holds
// nothing back while toKernel waits for the next one.
func (t *tlsTunnel) toKernel() {
	for t.socket.await() == nil {
		buf := tunnelBuffers.Get().(*tunnelBuffer)
		n, err := t.server.Read(buf[:])
		if err == nil {
			_, err = t.kernel.Write(buf[:n])
		}
		if tunnelBuffers.Put(buf); err != nil {
			return
		}
	}
}

// toServer copies from the kernel until either connection fails.
func (t *tlsTunnel) toServer() {
	raw, err := t.kernel.SyscallConn()
	var buf *tunnelBuffer
	var n int
	read := func(fd uintptr) (done bool) {
		buf = tunnelBuffers.Get().(*tunnelBuffer)
		for err = unix.EINTR; err == unix.EINTR; {
			n, err = unix.Read(int(fd), buf[:])
		}
		if n <= 0 {
			tunnelBuffers.Put(buf)
			buf = nil
		}
		return err != unix.EAGAIN
	}
	for err == nil && raw.Read(read) == nil && n > 0 {
		_, err = t.server.Write(buf[:n])
		tunnelBuffers.Put(buf)
	}
}

// carry copies one direction, and then ends the tunnel.
func (ts *tlsTunnels) carry(t *tlsTunnel, direction func()) {
	direction()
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
		if Silent(t.socket.Conn, silence) {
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

// Part calls disconnect, which must disconnect the device, and waits until the kernel's NBD_CMD_DISC has passed through
// TLS. Without that request, the server takes this machine for lost. Call Part between Run and Close.
func (d *Device) Part(disconnect func() error) error {
	stalled := time.AfterFunc(heldTime+d.cfg.slack, d.tunnels.close)
	defer stalled.Stop()
	err := disconnect()
	if err == nil {
		d.tunnels.over.Wait()
	}
	return err
}
