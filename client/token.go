package client

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// Token returns the token that the client presents, or "".
func (c *Client) Token() string { return c.router.cfg.Token }

// checkToken cleans up the token, if there is one, and refuses gateways that it could never be sent to.
func (cfg *Config) checkToken() (err error) {
	if cfg.Token == "" {
		return nil
	}
	for _, addr := range cfg.Gateways {
		if cfg.Credentials == insecure.NewCredentials() && !address.IsLoopback(addr) {
			return block.Errorf(block.Invalid,
				"a token is not sent to %s without TLS, since others could read it: give the gateway's authority with --tls-ca", addr)
		}
	}
	cfg.Token, err = authz.ParseToken(cfg.Token)
	return err
}

// withToken adds the token, if there is one, to the options of a call to addr.
func (cfg *Config) withToken(addr string, options []grpc.CallOption) []grpc.CallOption {
	if cfg.Token == "" {
		return options
	}
	return append([]grpc.CallOption{grpc.PerRPCCredentials(bearer{cfg.Token, addr})}, options...)
}

// bearer implements credentials.PerRPCCredentials.
type bearer struct{ token, addr string }

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + b.token}, nil
}

func (b bearer) RequireTransportSecurity() bool { return !address.IsLoopback(b.addr) }
