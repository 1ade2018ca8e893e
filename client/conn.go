package client

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
)

// idleTimeout closes a connection that has no calls. A gateway's machine may restart unnoticed, and a change that is
// sent over the old connection would have an unknown outcome.
const idleTimeout = 10 * time.Second

// conn is a connection to one gateway.
type conn struct {
	*grpc.ClientConn
	addr  string
	calls int // guarded by connPool.mu
}

// connPool owns a client's connections. New calls to a gateway share one. A connection that has failed is replaced,
// since gRPC would refuse calls until its backoff has passed. It is closed after its last call, which a gateway that
// shuts down may still answer.
type connPool struct {
	cfg Config

	mu      sync.Mutex
	current map[string]*conn
	open    map[*conn]bool // nil after close
}

func newConnPool(cfg Config) *connPool {
	return &connPool{cfg: cfg, current: map[string]*conn{}, open: map[*conn]bool{}}
}

// acquire returns the connection to addr. The caller releases it.
func (p *connPool) acquire(addr string) (*conn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open == nil {
		return nil, block.Errorf(block.Canceled, "the client is closed")
	}
	c := p.current[addr]
	if c != nil && c.GetState() == connectivity.TransientFailure {
		delete(p.current, addr)
		p.closeIfUnused(c)
		c = nil
	}
	if c == nil {
		cc, err := p.dial(addr)
		if err != nil {
			return nil, block.Wrap(block.Invalid, err, "API address %q", addr)
		}
		c = &conn{ClientConn: cc, addr: addr}
		p.current[addr], p.open[c] = c, true
	}
	c.calls++
	return c, nil
}

func (p *connPool) dial(addr string) (*grpc.ClientConn, error) {
	// A service config from DNS could make gRPC repeat changes.
	options := []grpc.DialOption{grpc.WithTransportCredentials(p.cfg.Credentials), grpc.WithNoProxy(),
		api.LongAnswers(), grpc.WithDisableServiceConfig(), grpc.WithIdleTimeout(idleTimeout)}
	if p.cfg.Dial != nil {
		addr, options = "passthrough:///"+addr, append(options, grpc.WithContextDialer(p.cfg.Dial))
	}
	return grpc.NewClient(addr, options...)
}

// retain adds a use of c, which the caller has acquired.
func (p *connPool) retain(c *conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.calls++
}

// release ends a use of c. If c is suspect, it gets no more calls.
func (p *connPool) release(c *conn, suspect bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c.calls--
	if suspect && p.current[c.addr] == c {
		delete(p.current, c.addr)
	}
	p.closeIfUnused(c)
}

func (p *connPool) closeIfUnused(c *conn) {
	if c.calls == 0 && p.current[c.addr] != c && p.open[c] {
		delete(p.open, c)
		_ = c.Close() // fails only if it is closed already
	}
}

func (p *connPool) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.open {
		_ = c.Close() // fails only if it is closed already
	}
	p.open = nil
}

// settles connects, and reports whether that succeeds or fails within limit.
func (c *conn) settles(ctx context.Context, limit time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		state := c.GetState()
		if state != connectivity.Idle && state != connectivity.Connecting {
			return true
		}
		c.Connect()
		if !c.WaitForStateChange(ctx, state) {
			return false
		}
	}
}
