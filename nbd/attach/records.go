package attach

import (
	"encoding/binary"
	"io"
	"net"
)

// recordHeaderLen is the size of a TLS record's header, which ends with the length of the rest (RFC 8446, 5.1).
const recordHeaderLen = 5

// recordConn is a socket below TLS whose reads end with each record. crypto/tls would otherwise read ahead, into a
// buffer that grows to several records and never shrinks.
type recordConn struct {
	net.Conn
	// header has the first got bytes of the next record.
	header [recordHeaderLen]byte
	got    int
	// unread is the rest of the current record's header, and left the size of the rest of its body.
	unread []byte
	left   int
}

func byRecords(nc net.Conn) net.Conn { return &recordConn{Conn: nc} }

// await waits until a record has begun to arrive.
func (c *recordConn) await() error {
	if len(c.unread)+c.left > 0 {
		return nil
	}
	n, err := io.ReadFull(c.Conn, c.header[c.got:])
	if c.got += n; err != nil {
		return err
	}
	c.got, c.unread, c.left = 0, c.header[:], int(binary.BigEndian.Uint16(c.header[recordHeaderLen-2:]))
	return nil
}

// Read implements net.Conn.
func (c *recordConn) Read(p []byte) (int, error) {
	if err := c.await(); err != nil {
		return 0, err
	}
	if len(c.unread) > 0 {
		n := copy(p, c.unread)
		c.unread = c.unread[n:]
		return n, nil
	}
	n, err := c.Conn.Read(p[:min(len(p), c.left+recordHeaderLen)]) // the next header too, which saves a call
	if n > c.left {
		c.got, n = copy(c.header[:], p[c.left:n]), c.left
	}
	c.left -= n
	return n, err
}
