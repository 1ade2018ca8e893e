package control

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/control/health"
	"firn.io/firn/internal/certs"
)

const (
	// expiriesEvery is the minimum time between two checks of other processes' certificates, and
	// expiriesTime the time limit of one check.
	expiriesEvery = 30 * time.Second
	expiriesTime  = time.Second
)

// Certificates watches the certificates that the cluster needs.
type Certificates struct {
	// Own holds the certificates of this process. Nil entries are ignored.
	Own []*certs.Certificates
	// GRPC and Etcd are used to connect to other processes and look at their certificates: GRPC for
	// nodes and gateways, Etcd for the members of etcd at EtcdAddrs. Either may be nil.
	GRPC, Etcd *certs.Certificates
	EtcdAddrs  []string
	// NBD is nil if NBD has no TLS. PlainEtcd lists the members of etcd beyond loopback that have none.
	NBD       *certs.Certificates
	PlainEtcd []string

	mu    sync.Mutex
	at    time.Time
	found []health.PeerCertificate // the certificates of other processes, at the last check
}

// certPeer is another process that presents a certificate.
type certPeer struct {
	who, addr string
	by        *certs.Certificates
}

// OwnProblems reports certificates of this process that have expired or will soon.
func (c *Certificates) OwnProblems(now time.Time) []*api.Problem {
	if c == nil {
		return nil
	}
	return health.CheckCertificates(c.expiries(), nil, now)
}

func (c *Certificates) expiries() (out []certs.Expiry) {
	for _, own := range c.Own {
		out = append(out, own.Expiries()...)
	}
	return out
}

// problems returns OwnProblems, and the problems of the nodes and gateways in st and of etcd.
func (c *Certificates) problems(ctx context.Context, st *api.StatusResponse) []*api.Problem {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if c.at.IsZero() || now.Sub(c.at) >= expiriesEvery {
		c.at, c.found = now, queryExpiries(ctx, c.peers(st))
	}
	return health.CheckCertificates(c.expiries(), c.found, now)
}

func (c *Certificates) peers(st *api.StatusResponse) (out []certPeer) {
	if c.GRPC != nil {
		for _, n := range st.Nodes {
			if n.Alive {
				out = append(out, certPeer{fmt.Sprintf("node %d", n.Id), n.Addr, c.GRPC})
			}
		}
		for _, g := range st.Gateways {
			if g.Id != st.Gateway {
				out = append(out, certPeer{"gateway " + g.Id, g.ApiAddr, c.GRPC})
			}
		}
	}
	if c.Etcd != nil {
		for _, addr := range c.EtcdAddrs {
			out = append(out, certPeer{"etcd", addr, c.Etcd})
		}
	}
	return out
}

// queryExpiries checks all peers at the same time. It ignores those that do not answer, since other
// checks report them.
func queryExpiries(ctx context.Context, peers []certPeer) []health.PeerCertificate {
	ctx, cancel := context.WithTimeout(ctx, expiriesTime)
	defer cancel()
	return slices.Concat(together(peers, func(p certPeer) []health.PeerCertificate {
		at, err := p.by.PeerExpiry(ctx, p.addr)
		if err != nil {
			return nil
		}
		return []health.PeerCertificate{{Process: p.who, Addr: p.addr, Expires: at}}
	})...)
}
