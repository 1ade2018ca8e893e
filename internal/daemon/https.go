package daemon

import (
	"bytes"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"sync/atomic"
)

// tlsHandshake is the first byte of every TLS connection, and of no HTTP request.
const tlsHandshake = 0x16

// optionalTLS accepts connections with and without TLS, so that probes and scrapers need no certificate.
type optionalTLS struct {
	net.Listener
	config *tls.Config
}

func withOptionalTLS(l net.Listener, certificate func() *tls.Certificate) net.Listener {
	return optionalTLS{l, &tls.Config{MinVersion: tls.VersionTLS12, NextProtos: []string{"http/1.1"},
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate(), nil }}}
}

// Accept implements net.Listener.
func (l optionalTLS) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &sniffedConn{Conn: nc, config: l.config}, nil
}

// sniffedConn decides about TLS in its first Read. So a silent client holds up no other, and the server's time limit
// for the header covers the handshake.
type sniffedConn struct {
	net.Conn
	config  *tls.Config
	reader  io.Reader // nil before the first byte
	secured atomic.Pointer[tls.Conn]
}

// rewoundConn reads its first byte once more.
type rewoundConn struct {
	net.Conn
	reader io.Reader
}

func (c rewoundConn) Read(p []byte) (int, error) { return c.reader.Read(p) }

func (c *sniffedConn) Read(p []byte) (int, error) {
	if c.reader == nil {
		first := make([]byte, 1)
		if _, err := io.ReadFull(c.Conn, first); err != nil {
			return 0, err
		}
		if c.reader = io.MultiReader(bytes.NewReader(first), c.Conn); first[0] == tlsHandshake {
			c.secured.Store(tls.Server(rewoundConn{c.Conn, c.reader}, c.config))
			c.reader = c.secured.Load()
		}
	}
	return c.reader.Read(p)
}

func (c *sniffedConn) outer() net.Conn {
	if secured := c.secured.Load(); secured != nil {
		return secured
	}
	return c.Conn
}

func (c *sniffedConn) Write(p []byte) (int, error) { return c.outer().Write(p) }

func (c *sniffedConn) Close() error { return c.outer().Close() }

// CloseWrite lets the server get an early refusal through to a client that is still sending.
func (c *sniffedConn) CloseWrite() error {
	if half, ok := c.outer().(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

// noteTLS sets the field TLS of requests, since the server does not know that a sniffedConn may have it.
func noteTLS(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if c, ok := r.Context().Value(socketKey{}).(*sniffedConn); ok && c.secured.Load() != nil {
			r = r.WithContext(r.Context())
			r.TLS = new(c.secured.Load().ConnectionState())
		}
		next.ServeHTTP(w, r)
	})
}

// socketOf returns the socket over which r has come.
func socketOf(r *http.Request) net.Conn {
	socket, _ := r.Context().Value(socketKey{}).(net.Conn)
	if c, ok := socket.(*sniffedConn); ok {
		return c.Conn
	}
	return socket
}
