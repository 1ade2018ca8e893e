// Package server serves a single NBD connection, for programs that have their own listener. Its API
// follows that of github.com/pojntfx/go-nbd. Package nbd does the work.
package server

import (
	"context"
	"errors"
	"fmt"
	"net"

	"firn.io/firn/nbd"
)

// Export is a Backend with a name. One Backend may be served on many connections.
type Export struct {
	Name        string
	Description string
	Backend     nbd.Backend
}

// Options configure [Handle], which does not modify them.
type Options struct {
	// ReadOnly refuses every change.
	ReadOnly bool
	// MinimumBlockSize, PreferredBlockSize and MaximumBlockSize are advice for clients. They must be
	// powers of two. Their upper limits are 64 KiB, 64 KiB and 32 MiB, respectively. If 0, they default
	// to 1, 4096 and 32 MiB.
	MinimumBlockSize, PreferredBlockSize, MaximumBlockSize uint32
	// MaximumRequestSize is the most bytes in one call of the Backend, at least 4096. 0 means
	// 1 MiB.
	MaximumRequestSize int
	// SupportsMultiConn promises that Sync covers the writes of all connections.
	SupportsMultiConn bool
	// Parallel is how many calls of the Backend may run at once for the connection. 0 means 1.
	Parallel int
}

// Handle serves one of exports until the client leaves, and closes conn. The client chooses the
// export by name; without a name it gets the first one. Handle returns nil if the client
// disconnected properly. If options is nil, clients may use several connections
// (SupportsMultiConn).
func Handle(conn net.Conn, exports []*Export, options *Options) error {
	return HandleContext(context.Background(), conn, exports, options)
}

// HandleContext is Handle with a context. When ctx ends, it closes the connection and returns ctx's
// error, once the calls in flight have returned.
func HandleContext(ctx context.Context, conn net.Conn, exports []*Export, options *Options) error {
	o := Options{SupportsMultiConn: true}
	if options != nil {
		o = *options
	}
	var fixed nbd.Fixed
	for i, e := range exports {
		if e == nil || e.Backend == nil {
			conn.Close()
			return fmt.Errorf("nbd: export %d of %d has no backend", i, len(exports))
		}
		fixed = append(fixed, nbd.Export{Backend: e.Backend, Info: nbd.Info{
			Name: e.Name, Description: e.Description, ReadOnly: o.ReadOnly, MultiConn: o.SupportsMultiConn,
			MinBlock: int(o.MinimumBlockSize), PreferredBlock: int(o.PreferredBlockSize),
			MaxBlock: int(o.MaximumBlockSize),
			MaxPiece: o.MaximumRequestSize, Offers: nbd.OffersOf(e.Backend),
		}})
	}
	s := nbd.NewServer(fixed, nbd.Options{Workers: max(o.Parallel, 1)})
	closed := make(chan error, 1)
	stop := context.AfterFunc(ctx, func() { closed <- s.Close() })
	err := s.ServeConn(conn)
	if !stop() {
		return errors.Join(ctx.Err(), <-closed)
	}
	return err
}
