package client

import (
	"context"
	"net"

	"firn.io/firn/nbd/wire"
)

// begin greets the server, starts TLS, and presents the token, as far as o asks for these.
func (c *Conn) begin(ctx context.Context, o Options) error {
	if err := c.greet(); err != nil {
		return err
	}
	if config := o.TLS; config != nil {
		if o.Token != "" {
			config = config.Clone()
			config.NextProtos = []string{wire.TokenProtocol}
		}
		if err := c.startTLS(ctx, config); err != nil {
			return err
		}
	}
	if o.Token == "" || o.TLS == nil && !withinMachine(c.nc) {
		return nil
	}
	if err := c.option(wire.OptToken, []byte(o.Token), nil); !isUnknown(err) {
		return err
	}
	return nil
}

func withinMachine(nc net.Conn) bool {
	here, _ := nc.LocalAddr().(*net.TCPAddr)
	if there, tcp := nc.RemoteAddr().(*net.TCPAddr); tcp {
		return there.IP.IsLoopback() || here != nil && here.IP.Equal(there.IP)
	}
	_, unix := nc.(*net.UnixConn)
	return unix
}
