package term

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/certs"
)

// Remote is a command's access to the admin API.
type Remote struct {
	*Console
	addr    string
	timeout time.Duration
	tls     certs.Mutual
	shared  *client.Client
	// find is nil if the flags alone say where the cluster is. direct means that addr is one of its gateways.
	find   func() (locate.Cluster, error)
	direct bool
	// TokenFile is the value of --token-file. login is nil if the command uses no saved token.
	TokenFile string
	login     func() (string, error)
}

// Flags adds the flags of every command that calls the API.
func (r *Remote) Flags(cmd *cobra.Command) {
	// A second --api replaces the first one, which may be of another cluster.
	cmd.PersistentFlags().StringVar(&r.addr, "api", api.DefaultAPI,
		"address of the admin API of a gateway or of firn up; of several, separated by commas, one that answers is used")
	cmd.PersistentFlags().DurationVar(&r.timeout, "timeout", time.Minute, "give up after this long")
	cmd.PersistentFlags().StringVar(&r.TokenFile, "token-file", "", "present the token in this file (default: that of firn login)")
	TLSFlags(cmd.PersistentFlags(), &r.tls)
	r.ProfileFlag(cmd.PersistentFlags())
}

// Addr returns the value of --api, which may be a list.
func (r *Remote) Addr() string { return r.addr }

// Addrs returns the addresses of --api. There is at least one, which may be invalid.
func (r *Remote) Addrs() []string {
	if all := elements(r.addr); len(all) > 0 {
		return all
	}
	return []string{""}
}

// TLS returns the TLS flags, for a command that also makes connections other than to the admin API.
func (r *Remote) TLS() *certs.Mutual { return &r.tls }

// At returns a copy of r that calls the gateway at addr. If addr is empty, the copy keeps the address of --api.
func (r *Remote) At(addr string) *Remote {
	other := *r
	other.shared = nil
	if addr != "" {
		other.addr, other.direct = addr, true
	}
	return &other
}

// Client returns a client of the gateways that the flags name, or that are found. The caller closes it.
func (r *Remote) Client() (*client.Client, error) {
	token, err := r.Token()
	if err != nil {
		return nil, err
	}
	cfg := client.Config{Gateways: r.Addrs(), Timeout: r.timeout, Printable: true, Token: token}
	if found, err := r.Found(); err != nil {
		return nil, err
	} else if locate.Described(found) {
		if cfg.Credentials = locate.Credentials(found); !r.direct {
			cfg.Gateways = found.APIs()
		}
		return client.New(cfg)
	}
	for _, addr := range cfg.Gateways {
		err := address.Check("--api", addr)
		if err == nil && token != "" {
			cfg.Credentials, err = r.tls.TokenCreds()
		} else if err == nil {
			cfg.Credentials, err = r.tls.Creds("--api", addr)
		}
		if err != nil {
			return nil, err
		}
	}
	return client.New(cfg)
}

// API returns the client that all calls of the command share. [Console.Close] closes it. If the flags are invalid,
// its calls fail with the reason.
func (r *Remote) API() *client.Client {
	if r.shared != nil {
		return r.shared
	}
	c, err := r.Client()
	if err != nil {
		refuse := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker,
			...grpc.CallOption) error {
			return err
		}
		c, _ = client.New(client.Config{Interceptor: refuse}) // fails only for an invalid address
	}
	r.shared, r.clients = c, append(r.clients, c)
	return c
}

// Close ends the connections of the command.
func (c *Console) Close() {
	for _, one := range c.clients {
		_ = one.Close() // all results are in
	}
	c.clients = nil
}
