// Package client is the Go client of Firn's admin API.
package client

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// DefaultTimeout limits a call if Config.Timeout is 0.
const DefaultTimeout = time.Minute

// Config says how to reach a cluster.
type Config struct {
	// Gateways are addresses of the admin API, as HOST:PORT.
	Gateways []string
	// Credentials secure the connections. If nil, they are not encrypted.
	Credentials credentials.TransportCredentials
	// Timeout limits each call.
	Timeout time.Duration
	// Printable replaces line ends and control characters in all strings of responses, for programs that print them.
	Printable bool
}

// Client calls the gateways of one cluster. It is safe for concurrent use.
type Client struct {
	Admin     api.AdminClient
	Snapshots api.SnapshotsClient
	Trash     api.TrashAdminClient
	ISCSI     api.ISCSIAdminClient
	Backups   api.BackupsClient
	Files     api.FilesClient
	Previews  api.PreviewsClient

	cfg  Config
	conn *grpc.ClientConn
}

// New returns a client. It connects at the first call.
func New(cfg Config) (*Client, error) {
	if len(cfg.Gateways) == 0 {
		cfg.Gateways = []string{api.DefaultAPI}
	}
	if cfg.Credentials == nil {
		cfg.Credentials = insecure.NewCredentials()
	}
	c := &Client{cfg: cfg}
	conn, err := grpc.NewClient(cfg.Gateways[0], grpc.WithTransportCredentials(cfg.Credentials), grpc.WithNoProxy(),
		api.LongAnswers(), grpc.WithUnaryInterceptor(c.invoke))
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "API address %q", cfg.Gateways[0])
	}
	c.conn = conn
	c.Admin, c.Snapshots = api.NewAdminClient(conn), api.NewSnapshotsClient(conn)
	c.Trash, c.ISCSI = api.NewTrashAdminClient(conn), api.NewISCSIAdminClient(conn)
	c.Backups, c.Files, c.Previews = api.NewBackupsClient(conn), api.NewFilesClient(conn), api.NewPreviewsClient(conn)
	return c, nil
}

// Gateway returns the address of the gateway that gets the next call.
func (c *Client) Gateway() string { return c.cfg.Gateways[0] }

// At returns a client with the same settings for one gateway. The caller closes it.
func (c *Client) At(addr string) (*Client, error) {
	cfg := c.cfg
	cfg.Gateways = []string{addr}
	return New(cfg)
}

// Close ends all calls and connections.
func (c *Client) Close() error { return c.conn.Close() }

func (c *Client) invoke(ctx context.Context, method string, request, response any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) (err error) {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(c.cfg.Timeout, DefaultTimeout))
	defer cancel()
	if c.cfg.Printable {
		err = PlainAnswers(ctx, method, request, response, conn, invoke, options...)
	} else {
		err = invoke(ctx, method, request, response, conn, options...)
	}
	if err != nil {
		return callError{api.FromStatus(err, c.Gateway()), status.Convert(err)}
	}
	return nil
}

// callError has the kind and text that the gateway gave it, and keeps the status of the call.
type callError struct {
	error
	status *status.Status
}

func (e callError) Unwrap() error              { return e.error }
func (e callError) GRPCStatus() *status.Status { return e.status }
