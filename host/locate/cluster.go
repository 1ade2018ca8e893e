// Package locate finds the cluster of this machine for commands that name none, and follows its gateways as they come
// and go. docs/reference/commands.md has the order of the search.
package locate

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/internal/block"
)

const (
	// updateEvery is how often a long-running process asks for the gateways.
	updateEvery = 5 * time.Second
	// askTime limits one question to a gateway.
	askTime = 3 * time.Second
)

// Cluster says where the gateways are at the moment. Its lists are in order of preference, and never empty. A nil TLS
// configuration means a plain connection. It is safe for concurrent use.
type Cluster interface {
	// Path returns the profile or the gateway's file that describes the cluster. A single server has none.
	Path() string
	// APIs returns addresses of the admin API.
	APIs() []string
	APITLS(addr string) *tls.Config
	// Gateways returns NBD addresses.
	Gateways() []string
	GatewayTLS(addr string) *tls.Config
	// Export says how to reach NBD at the gateway that has answered at api. nbd is the address that the gateway
	// reports, or one that the user has chosen.
	Export(api, nbd string, chosen bool) (string, *tls.Config)

	// update asks for news. runDir is as in Follow.
	update(ctx context.Context, runDir string) error
}

// Described reports whether c is more than the defaults of the flags. c may be nil.
func Described(c Cluster) bool { return c != nil && c.Path() != "" }

// Follow keeps c and its certificate current until stop is called. On a server, it keeps a client's profile below
// runDir, unless that is empty: the server's own certificate is refused once the server has left. It calls
// updated after each round. c may be nil.
func Follow(ctx context.Context, c Cluster, runDir string, log *slog.Logger, updated func()) (stop func()) {
	if c == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	var following sync.WaitGroup
	following.Go(func() {
		for failing := false; ctx.Err() == nil; {
			err := c.update(ctx, runDir)
			failed := err != nil && !errors.Is(err, block.Unavailable) // whoever needs a gateway reports that
			if failed && !failing && ctx.Err() == nil {
				log.Warn("cannot keep up with the cluster's gateways and certificates", "err", err)
			}
			failing = failed
			updated()
			select {
			case <-ctx.Done():
			case <-time.After(updateEvery):
			}
		}
	})
	return func() {
		cancel()
		following.Wait()
	}
}

// Credentials secures each connection to the admin API as c says for its address.
func Credentials(c Cluster) credentials.TransportCredentials {
	return credentialsByAddress{insecure.NewCredentials(), c}
}

type credentialsByAddress struct {
	credentials.TransportCredentials
	cluster Cluster
}

// ClientHandshake implements credentials.TransportCredentials.
func (c credentialsByAddress) ClientHandshake(ctx context.Context, addr string,
	nc net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if config := c.cluster.APITLS(addr); config != nil {
		return credentials.NewTLS(config).ClientHandshake(ctx, addr, nc)
	}
	return c.TransportCredentials.ClientHandshake(ctx, addr, nc)
}

// Clone implements credentials.TransportCredentials.
func (c credentialsByAddress) Clone() credentials.TransportCredentials { return c }
