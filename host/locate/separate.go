package locate

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"strings"
	"sync"

	"gopkg.in/yaml.v3"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/textfile"
)

// gatewayFile is what a client needs of the configuration of `firn gateway`.
type gatewayFile struct {
	API          string `yaml:"api"`
	Advertise    string `yaml:"advertise"`
	Cert         string `yaml:"tls-cert"`
	Key          string `yaml:"tls-key"`
	CA           string `yaml:"tls-ca"`
	NBD          string `yaml:"nbd"`
	AdvertiseNBD string `yaml:"advertise-nbd"`
	NBDTLS       string `yaml:"nbd-tls"`
	NBDCert      string `yaml:"nbd-tls-cert"`
	NBDKey       string `yaml:"nbd-tls-key"`
	NBDCA        string `yaml:"nbd-tls-ca"`
}

func readGatewayFile(path string) (f gatewayFile, _ error) {
	text, err := textfile.Read(path)
	if err != nil {
		return f, err
	}
	err = yaml.Unmarshal(text, &f)
	return f, err
}

// separate is a Cluster of separate nodes and gateways, as seen from the machine of a gateway.
type separate struct {
	path           string
	apiTLS, nbdTLS *certs.Certificates

	mu sync.Mutex
	// The lists begin with the gateway of this machine. They are replaced, never modified.
	apis, gateways []string
}

func openSeparate(path string, s Search) (Cluster, error) {
	c := &separate{path: path}
	f, err := readGatewayFile(path)
	if err == nil {
		c.apiTLS, err = (&certs.Mutual{Cert: f.Cert, Key: f.Key, CA: f.CA}).Open()
	}
	if err == nil && f.NBDCert != "" && cmp.Or(f.NBDTLS, "require") == "require" {
		files := certs.Files{Cert: f.NBDCert, Key: f.NBDKey, CA: cmp.Or(f.NBDCA, f.CA)}
		c.nbdTLS, _ = files.Open("NBD", tls.VersionTLS12) // most commands do without, and the gateway tells the others
	}
	if err != nil {
		return nil, block.Wrap(block.Invalid, err,
			"cannot use the gateway's settings in %s, so run this with sudo, or give --api and its TLS flags", path)
	}
	c.apis = []string{reached(cmp.Or(f.API, s.LocalAPI), f.Advertise, c.apiTLS)}
	c.gateways = []string{reached(cmp.Or(f.NBD, s.LocalNBD), f.AdvertiseNBD, c.nbdTLS)}
	return c, nil
}

// covers reports whether a listener with that setting answers at local, which is its default.
func covers(listen, local string) bool { return listen == "" || reached(listen, "", nil) == local }

// reached returns where this machine reaches a listener of its own. With TLS, the certificate must name the host.
func reached(listen, advertised string, c *certs.Certificates) string {
	if c != nil && advertised != "" {
		return advertised
	}
	host, port, err := net.SplitHostPort(listen)
	if err != nil || host != "" && !net.ParseIP(host).IsUnspecified() {
		return listen
	}
	if host = "127.0.0.1"; c != nil {
		switch leaf := c.Config().Certificates[0].Leaf; {
		case leaf.VerifyHostname(host) == nil:
		case len(leaf.IPAddresses) > 0:
			host = leaf.IPAddresses[0].String()
		case len(leaf.DNSNames) > 0:
			host = leaf.DNSNames[0]
		}
	}
	return net.JoinHostPort(host, port)
}

func (c *separate) update(ctx context.Context, _ string) error {
	rpc, err := client.New(client.Config{Gateways: c.APIs(), Credentials: Credentials(c), Timeout: askTime})
	if err != nil {
		return err
	}
	defer rpc.Close()
	answer, err := rpc.Admin.ListGateways(ctx, &api.ListGatewaysRequest{})
	if errors.Is(err, client.ErrUnknownMethod) {
		return nil
	} else if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.apis, c.gateways = []string{c.apis[0]}, []string{c.gateways[0]}
	for _, g := range answer.Gateways {
		if !slices.Contains(c.apis, g.ApiAddr) && address.Check("--api", g.ApiAddr) == nil {
			c.apis = append(c.apis, g.ApiAddr)
		}
		private := address.IsLoopback(g.NbdAddr) || strings.HasPrefix(g.NbdAddr, "unix:") // to that gateway's machine
		if !slices.Contains(c.gateways, g.NbdAddr) && (!private || address.IsLoopback(g.ApiAddr)) {
			c.gateways = append(c.gateways, g.NbdAddr)
		}
	}
	return nil
}

// Path implements Cluster.
func (c *separate) Path() string { return c.path }

// APIs implements Cluster.
func (c *separate) APIs() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.apis
}

// Gateways implements Cluster.
func (c *separate) Gateways() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.gateways
}

// APITLS implements Cluster.
func (c *separate) APITLS(string) *tls.Config { return configOf(c.apiTLS) }

// GatewayTLS implements Cluster.
func (c *separate) GatewayTLS(string) *tls.Config { return configOf(c.nbdTLS) }

// Export implements Cluster.
func (c *separate) Export(_, nbd string, chosen bool) (string, *tls.Config) {
	if chosen {
		return nbd, nil
	}
	return nbd, configOf(c.nbdTLS)
}

func configOf(c *certs.Certificates) *tls.Config {
	if c == nil {
		return nil
	}
	return c.Config()
}
