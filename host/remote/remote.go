// Package remote connects the long-running programs of a host to the admin API.
package remote

import (
	"context"
	"log/slog"
	"sync/atomic"

	"firn.io/firn/client"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/certs"
)

// Cluster says how to reach a cluster. A program connects anew for each piece of work: so it starts without a
// gateway or valid certificates, and every address that it learns is checked like one that the user has given.
type Cluster struct {
	// API is the address that the user has given, or several, separated by commas.
	API string
	// TLS secures the connections to file servers, too.
	TLS *certs.Mutual
	// Connect returns a new client of the gateway at addr, or of API if addr is empty. It refuses an address that
	// TLS does not allow.
	Connect func(addr string) (*client.Client, error)
	// Found is what Search has found. It is nil if the flags alone say where the cluster is.
	Found  locate.Cluster
	Search locate.Search
	// Unusable is why the search has failed. Connect fails likewise, and nothing may use the defaults instead.
	Unusable error

	next *atomic.Pointer[string] // see Sticky
}

// Follow keeps Found current until stop is called. runDir is as in locate.Follow.
func (c Cluster) Follow(ctx context.Context, runDir string, log *slog.Logger) (stop func()) {
	return locate.Follow(ctx, c.Found, runDir, log, func() {})
}

// Sticky returns a Cluster whose calls go on at the gateway where the last one left off. A client never repeats a
// change, so each new one would otherwise fail at a first gateway that answers but is unavailable.
func (c Cluster) Sticky() Cluster {
	c.next = new(atomic.Pointer[string])
	return c
}

// Call runs fn with a new client of API.
func (c Cluster) Call(fn func(*client.Client) error) error { return c.CallAt("", fn) }

// CallAt is like Call, for the gateway at addr unless that is empty.
func (c Cluster) CallAt(addr string, fn func(*client.Client) error) error {
	rpc, err := c.Connect(addr)
	if err != nil {
		return err
	}
	defer rpc.Close()
	if addr != "" || c.next == nil {
		return fn(rpc)
	}
	if next := c.next.Load(); next != nil {
		rpc.Prefer(*next)
	}
	first := rpc.Gateway()
	err = fn(rpc)
	if next := rpc.Gateway(); next != first {
		c.next.Store(&next)
	}
	return err
}
