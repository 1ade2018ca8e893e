package console

import (
	"context"
	"net"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/cluster/clusterpb"
	"firn.io/firn/internal/block"
)

// Default addresses of a gateway, for the admin API and NBD. Commands look for a gateway there.
const (
	DefaultAPI = "127.0.0.1:7400"
	DefaultNBD = "127.0.0.1:10809"
)

// maxAnswerBytes bounds an answer of the admin API. 100,000 volumes take about 10 MB.
const maxAnswerBytes = 256 << 20

// LongAnswers raises a connection's limit on the size of answers, so that it can receive long lists of
// volumes. By default, gRPC refuses answers beyond 4 MiB.
func LongAnswers() grpc.DialOption {
	return grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxAnswerBytes))
}

// Remote is a command's access to the admin API.
type Remote struct {
	*Console
	addr    string
	timeout time.Duration
	tls     TLSFlags
}

// Flags adds the flags of every command that calls the API.
func (r *Remote) Flags(cmd *cobra.Command) {
	cmd.PersistentFlags().StringVar(&r.addr, "api", DefaultAPI, "address of the admin API of a gateway or of firn up")
	cmd.PersistentFlags().DurationVar(&r.timeout, "timeout", time.Minute, "give up after this long")
	r.tls.Register(cmd)
}

// Addr returns the address of the admin API.
func (r *Remote) Addr() string { return r.addr }

// TLS returns the TLS flags, for a command that also makes connections other than to the admin API.
func (r *Remote) TLS() *TLSFlags { return &r.tls }

// At returns a copy of r that calls the gateway at addr. If addr is empty, the copy keeps the address of --api.
func (r *Remote) At(addr string) *Remote {
	other := *r
	if addr != "" {
		other.addr = addr
	}
	return &other
}

// Call connects and runs fn. On a terminal it shows that it is waiting. The returned error has the
// kind that the server gave it.
func (r *Remote) Call(ctx context.Context, what string, fn func(context.Context, clusterpb.AdminClient) error) error {
	return r.Dial(ctx, what, func(ctx context.Context, conn *grpc.ClientConn) error {
		return fn(ctx, clusterpb.NewAdminClient(conn))
	})
}

// Dial is like Call, but passes the connection to fn, which can use any service of the API.
func (r *Remote) Dial(ctx context.Context, what string, fn func(context.Context, *grpc.ClientConn) error) error {
	return r.Waiting(ctx, what, func(ctx context.Context) error { return r.Reach(ctx, fn) })
}

// Reach is like Dial, but shows no progress. It is for calls in the background.
func (r *Remote) Reach(ctx context.Context, fn func(context.Context, *grpc.ClientConn) error) error {
	if err := CheckAddress("--api", r.addr); err != nil {
		return err
	}
	creds, err := r.tls.Creds("--api", r.addr)
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient(r.addr, grpc.WithTransportCredentials(creds), grpc.WithNoProxy(), LongAnswers(),
		grpc.WithUnaryInterceptor(plainAnswers))
	if err != nil {
		return block.Wrap(block.Invalid, err, "API address %q", r.addr)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	return FromStatus(fn(ctx, conn), r.addr)
}

// IsLoopback reports whether an address for listening or dialing is on the loopback interface.
func IsLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	if host == "localhost" {
		return true
	}
	ip := net.ParseIP(host)
	return ip != nil && ip.IsLoopback()
}
