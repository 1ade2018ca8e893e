package nbd

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"

	"firn.io/firn/nbd/wire"
)

// ErrTLSRequired is returned by Exports.Info and Exports.Open if a client without TLS asks for an export that
// requires TLS.
var ErrTLSRequired = errors.New("the export needs TLS")

// errStartTLS means that the client sent NBD_OPT_STARTTLS and got its answer.
var errStartTLS = errors.New("start TLS")

// tlsMode is the TLS state of a handshake.
type tlsMode uint8

const (
	// tlsOff: the server has no TLS.
	tlsOff tlsMode = iota
	// tlsOffered: the client may start TLS.
	tlsOffered
	// tlsRequired: the client must start TLS before it does anything else.
	tlsRequired
	// tlsOn: the client has started TLS.
	tlsOn
)

// startTLS answers NBD_OPT_STARTTLS.
func (h *handshake) startTLS(data []byte) error {
	switch {
	case len(data) != 0:
		h.refuse(wire.OptStartTLS, wire.RepErrInvalid, "the option takes no data")
	case h.tls == tlsOff:
		h.refuse(wire.OptStartTLS, wire.RepErrUnsup, "this server does not offer TLS")
	case h.tls == tlsOn:
		h.refuse(wire.OptStartTLS, wire.RepErrInvalid, "TLS is already on")
	default:
		h.ack(wire.OptStartTLS)
		return errStartTLS
	}
	return nil
}

// barred reports whether an option must wait for TLS. NBD_OPT_EXPORT_NAME has no error reply, so
// for that option barred returns an error and the connection ends.
func (h *handshake) barred(o wire.Option) (bool, error) {
	if h.tls != tlsRequired || o == wire.OptStartTLS || o == wire.OptAbort {
		return false, nil
	}
	if o == wire.OptExportName {
		return true, ErrTLSRequired
	}
	h.refuse(o, wire.RepErrTLSRequired, "this server needs TLS")
	return true, nil
}

// encrypt starts TLS and restarts the handshake. Everything agreed on before TLS is dropped,
// because an attacker may have sent it. For the same reason unencrypted bytes after
// NBD_OPT_STARTTLS end the connection.
func (c *conn) encrypt(ctx context.Context, h *handshake) error {
	if n := c.in.buffered(); n > 0 {
		return fmt.Errorf("%w: %d unencrypted bytes after NBD_OPT_STARTTLS", wire.ErrMalformed, n)
	}
	nc := tls.Server(c.raw, c.tls)
	if err := nc.HandshakeContext(ctx); err != nil {
		return fmt.Errorf("TLS: %w", err)
	}
	state := nc.ConnectionState()
	c.mu.Lock()
	c.nc, c.client.TLS = nc, &state
	c.mu.Unlock()
	c.joined(Session{})
	c.introduced(wire.Host{}, Session{})
	c.presented("")
	c.haggleOver(nc)
	c.s.mu.Lock()
	c.s.stats.Encrypted++
	c.s.mu.Unlock()
	*h = handshake{exports: h.exports, open: h.open, flags: h.flags, options: h.options, tls: tlsOn}
	return nil
}

// clearConn returns the socket below TLS, or nc itself without TLS.
func clearConn(nc net.Conn) net.Conn {
	if t, ok := nc.(*tls.Conn); ok {
		return t.NetConn()
	}
	return nc
}
