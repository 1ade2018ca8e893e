package meta

import (
	"slices"
	"strings"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"firn.io/firn/internal/block"
)

// etcdNames holds the endpoints, for error texts.
type etcdNames struct{ atomic.Pointer[string] }

func (n *etcdNames) String() string { return *n.Load() }

// clients returns one client for each endpoint.
func (e *Etcd) clients() []*clientv3.Client { return *e.members.Load() }

// ManagedEtcd returns a Store for the etcd that Firn's servers run themselves. Call SetEndpoints before its first use.
func ManagedEtcd() *Etcd {
	e := newEtcd("")
	e.managed = true
	return e
}

// SetEndpoints changes the members that are asked, without waiting for them. Leases and watches go on. Once it has
// returned, an embedded etcd is no longer read by function calls. Calls must not overlap.
func (e *Etcd) SetEndpoints(cfg EtcdConfig) error {
	if len(cfg.Endpoints) == 0 {
		return block.Errorf(block.Invalid, "there is no address of etcd")
	}
	old := e.clients()
	var next []*clientv3.Client
	for _, endpoint := range cfg.Endpoints {
		if i := slices.IndexFunc(old,
			func(c *clientv3.Client) bool { return slices.Contains(c.Endpoints(), endpoint) }); i >= 0 {
			next = append(next, old[i])
			continue
		}
		client, err := clientv3.New(clientv3.Config{
			Endpoints: []string{endpoint}, MaxUnaryRetries: 1, // callMembers does the retries
			DialTimeout: etcdDialTime, DialKeepAliveTime: etcdPingEvery, DialKeepAliveTimeout: etcdPingTimeout,
			Logger: zap.NewNop(), DialOptions: cfg.dialOptions(endpoint),
		})
		if err != nil {
			closeExcept(next, old)
			return block.Wrap(block.Invalid, err, "connect to etcd at %s", endpoint)
		}
		next = append(next, client)
	}
	if e.embedded() {
		e.calls.Lock()
		defer e.calls.Unlock()
	}
	e.names.Store(new(strings.Join(cfg.Endpoints, ", ")))
	e.members.Store(&next)
	closeExcept(old, next)
	return nil
}

func closeExcept(clients, kept []*clientv3.Client) {
	for _, c := range clients {
		if !slices.Contains(kept, c) {
			_ = c.Close() // its requests fail, and are repeated at another member
		}
	}
}

// dialOptions returns the options for connections to endpoint. Without Creds the etcd client uses
// TLS on its own for https:// endpoints.
func (c *EtcdConfig) dialOptions(endpoint string) []grpc.DialOption {
	out := []grpc.DialOption{grpc.WithConnectParams(etcdRedial), grpc.WithNoProxy()}
	if c.Creds != nil && !strings.HasPrefix(endpoint, "http://") {
		out = append(out, grpc.WithTransportCredentials(c.Creds))
	}
	return out
}
