package meta

import (
	"context"
	"errors"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

const (
	// hostsPrefix, followed by a host name, is the key of a HostMeta.
	hostsPrefix = Root + "hosts/"
	// HostLease is how long a registration lasts unless it is repeated.
	HostLease = 90 * time.Second
	// maxHostText bounds each name in a registration, in bytes.
	maxHostText = 256
)

// HostMeta notes a node of Kubernetes while it runs the driver. No rule about data depends on it.
type HostMeta struct {
	V int `json:"v"`
	// Node is its name in Kubernetes. It may be empty.
	Node string `json:"node,omitempty"`
}

// RegisterHost notes for HostLease that h has a host name. The error has kind Exists if another node has it.
func RegisterHost(ctx context.Context, s Store, host string, h HostMeta) error {
	if host == "" || max(len(host), len(h.Node)) > maxHostText {
		return block.Errorf(block.Invalid, "a node needs a host name, and its names have at most %d bytes", maxHostText)
	}
	h.V = Format
	return attempt(ctx, "register a node", func() (bool, error) {
		kv, err := s.Get(ctx, hostsPrefix+host)
		var was HostMeta
		if err == nil && kv.Exists() {
			err = decode(kv, &was, &was.V)
		}
		switch {
		case err != nil:
			return false, err
		case was.Node != "" && h.Node == "":
			return true, nil
		case was.Node != "" && was != h:
			return false, block.Errorf(block.Exists,
				"another node, %q, has the host name %q, by which Firn tells nodes apart: give each node its own, and restart its driver; if that node is gone, wait %.0f s",
				was.Node, host, HostLease.Seconds())
		case was == h:
			if err := s.KeepAlive(ctx, kv.Lease); !errors.Is(err, block.NotFound) {
				return true, err
			}
		}
		lease, err := s.Grant(ctx, HostLease)
		if err != nil {
			return false, err
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(kv)}, Then: []Op{Put(kv.Key, encode(h), lease)}})
		return r.Succeeded, err
	})
}

// RegisteredHosts returns the host names that are registered.
func RegisteredHosts(ctx context.Context, s Store) (map[string]bool, error) {
	kvs, _, err := s.List(ctx, hostsPrefix)
	all := map[string]bool{}
	for _, kv := range kvs {
		all[strings.TrimPrefix(kv.Key, hostsPrefix)] = true
	}
	return all, err
}
