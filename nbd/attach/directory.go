package attach

import (
	"crypto/tls"
	"slices"

	"firn.io/firn/nbd/client"
)

// Directory lists servers that come and go. Its methods are called concurrently, and must not wait for the network.
type Directory interface {
	// Gateways is like Config.Gateways, and never empty.
	Gateways() []string
	// GatewayTLS is like Config.TLS, for one server.
	GatewayTLS(addr string) *tls.Config
}

// Servers returns the servers that offer the export now.
func (c *Config) Servers() []string {
	if c.Directory != nil {
		return c.Directory.Gateways()
	}
	return c.Gateways
}

// TLSOf returns the configuration for a connection to a server, or nil without TLS.
func (c *Config) TLSOf(addr string) *tls.Config {
	config := c.TLS
	if c.Directory != nil {
		config = c.Directory.GatewayTLS(addr)
	} else if c.RenewedTLS != nil {
		config = c.RenewedTLS()
	}
	return client.NamedTLS(config, addr)
}

// listServers returns the servers, and keeps them in the status.
func (d *Device) listServers() []string {
	servers := d.cfg.Servers()
	d.mu.Lock()
	same := slices.Equal(servers, d.status.Gateways)
	d.status.Gateways = servers
	d.mu.Unlock()
	if !same {
		d.changed()
	}
	return servers
}
