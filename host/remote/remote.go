// Package remote connects the long-running programs of a host to the admin API.
package remote

import (
	"firn.io/firn/client"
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
	return fn(rpc)
}
