// Package client is the Go client of Firn's admin API.
//
// A [Client] has one field for each service of package api, and methods for common tasks. Errors have a kind, such as
// [ErrNotFound], for errors.Is.
//
// A call goes to the gateway that answered last. If that cannot be reached, the others are tried in turn. A request
// that only reads also moves on if its connection breaks. A change that was sent is never repeated: without an
// answer, it fails with [ErrOutcomeUnknown]. If no gateway can be reached, a call fails at once, or waits for one if it
// has the option grpc.WaitForReady(true).
package client

import (
	"cmp"
	"context"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// DefaultTimeout limits a call if Config.Timeout is 0.
const DefaultTimeout = time.Minute

// DefaultPageSize is the number of items in a page of a list if Config.PageSize is 0.
const DefaultPageSize = 5000

// Config says how to reach a cluster.
type Config struct {
	// Gateways are addresses of the admin API, as HOST:PORT. The default is api.DefaultAPI.
	Gateways []string
	// Credentials secure the connections. If nil, they are not encrypted.
	Credentials credentials.TransportCredentials
	// Token, if set, is presented with each call. Gateways beyond loopback then need Credentials with TLS.
	Token string
	// Timeout limits each call, with all its attempts.
	Timeout time.Duration
	// Printable replaces line ends and control characters in all strings of responses, for programs that print them.
	Printable bool
	// PageSize is the number of items that the iterators ask for at a time.
	PageSize uint32
	// Dial, if set, makes the connections in place of TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// Interceptor, if set, wraps each unary call with all its attempts. Its ClientConn is nil.
	Interceptor grpc.UnaryClientInterceptor
}

// Client calls the gateways of one cluster. It is safe for concurrent use.
type Client struct {
	Access    api.AccessClient
	Admin     api.AdminClient
	Snapshots api.SnapshotsClient
	Trash     api.TrashAdminClient
	ISCSI     api.ISCSIAdminClient
	Backups   api.BackupsClient
	Files     api.FilesClient
	Hosts     api.HostsClient
	Policies  api.PoliciesClient
	Previews  api.PreviewsClient
	Jobs      api.JobsClient
	Audit     api.AuditClient
	Live      api.LiveRestoresClient
	Views     api.ViewsClient
	Quotas    api.QuotasClient
	Notify    api.NotificationsClient
	Standbys  api.StandbysClient
	Rescue    api.RescueClient
	Stores    api.StoresClient
	Scrubs    api.ScrubsClient
	Servers   api.ServersClient

	router *router
}

// New returns a client. It connects at the first call.
func New(cfg Config) (*Client, error) {
	if len(cfg.Gateways) == 0 {
		cfg.Gateways = []string{api.DefaultAPI}
	}
	if cfg.Credentials == nil {
		cfg.Credentials = insecure.NewCredentials()
	}
	cfg.Gateways = slices.Clone(cfg.Gateways)
	for _, addr := range cfg.Gateways {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			return nil, block.Errorf(block.Invalid, "API address %q: write it as HOST:PORT", addr)
		}
	}
	if err := cfg.checkToken(); err != nil {
		return nil, err
	}
	conn := &router{cfg: cfg, conns: newConnPool(cfg)}
	c := &Client{router: conn, Access: api.NewAccessClient(conn)}
	c.Admin, c.Snapshots = api.NewAdminClient(conn), api.NewSnapshotsClient(conn)
	c.Hosts, c.Policies = api.NewHostsClient(conn), api.NewPoliciesClient(conn)
	c.Stores = api.NewStoresClient(conn)
	c.Rescue, c.Scrubs = api.NewRescueClient(conn), api.NewScrubsClient(conn)
	c.Live = api.NewLiveRestoresClient(conn)
	c.Standbys = api.NewStandbysClient(conn)
	c.Views = api.NewViewsClient(conn)
	c.Audit, c.Quotas = api.NewAuditClient(conn), api.NewQuotasClient(conn)
	c.Notify = api.NewNotificationsClient(conn)
	c.Trash, c.ISCSI = api.NewTrashAdminClient(conn), api.NewISCSIAdminClient(conn)
	c.Backups, c.Files, c.Previews = api.NewBackupsClient(conn), api.NewFilesClient(conn), api.NewPreviewsClient(conn)
	c.Jobs, c.Servers = api.NewJobsClient(conn), api.NewServersClient(conn)
	return c, nil
}

// Timeout returns the limit of each call.
func (c *Client) Timeout() time.Duration { return cmp.Or(c.router.cfg.Timeout, DefaultTimeout) }

// Gateway returns the address of the gateway that gets the next call.
func (c *Client) Gateway() string { return c.router.cfg.Gateways[c.router.first.Load()] }

// Prefer gives the next call to the gateway at addr, if that is one of the client's.
func (c *Client) Prefer(addr string) {
	if i := slices.Index(c.router.cfg.Gateways, addr); i >= 0 {
		c.router.first.Store(int64(i))
	}
}

// At returns a client with the same settings for one gateway. The caller closes it.
func (c *Client) At(addr string) (*Client, error) {
	cfg := c.router.cfg
	cfg.Gateways = []string{addr}
	return New(cfg)
}

// Close ends all calls and connections.
func (c *Client) Close() error {
	c.router.conns.close()
	return nil
}
