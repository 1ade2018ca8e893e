package control

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/certs"
)

const (
	// expiryNotice is how long before a certificate expires `firn health` starts to warn.
	expiryNotice = 30 * 24 * time.Hour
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
	found []*api.Problem // problems with the certificates of other processes, at the last check
}

// peer is another process that presents a certificate.
type peer struct {
	who, addr string
	by        *certs.Certificates
}

// OwnProblems reports certificates of this process that have expired or will soon.
func (c *Certificates) OwnProblems(now time.Time) (out []*api.Problem) {
	if c == nil {
		return nil
	}
	var told []string // files already reported, since one file may have several uses
	for _, own := range c.Own {
		for _, e := range own.Expiries() {
			if e.Trouble != nil {
				out = append(out, &api.Problem{Severity: api.SeverityWarning,
					What:   fmt.Sprintf("%s of %s has changed, and cannot be used: %v", e.File, e.Use, e.Trouble),
					Remedy: "correct the file: it is read again by itself, and the old one stays in force until then"})
			}
			if p := expiryProblem(e.File, "renew the file: it is read again without a restart", e.At, now); p != nil &&
				!slices.Contains(told, e.File) {
				told = append(told, e.File)
				out = append(out, p)
			}
		}
	}
	return out
}

// expiryProblem returns a warning if something expires soon, and an error if it has expired.
func expiryProblem(what, remedy string, at, now time.Time) *api.Problem {
	left := at.Sub(now)
	on := at.UTC().Format("2006-01-02 15:04 UTC")
	switch {
	case left > expiryNotice:
		return nil
	case left <= 0:
		return &api.Problem{Severity: api.SeverityError, Remedy: remedy,
			What: fmt.Sprintf("%s expired on %s: new connections fail", what, on)}
	}
	return &api.Problem{Severity: api.SeverityWarning, Remedy: remedy,
		What: fmt.Sprintf("%s expires on %s, in %.0f days: new connections fail from then on",
			what, on, left.Hours()/24)}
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
		c.at, c.found = now, askExpiries(ctx, c.peers(st), now)
	}
	return append(c.OwnProblems(now), c.found...)
}

func (c *Certificates) peers(st *api.StatusResponse) (out []peer) {
	if c.GRPC != nil {
		for _, n := range st.Nodes {
			if n.Alive {
				out = append(out, peer{fmt.Sprintf("node %d", n.Id), n.Addr, c.GRPC})
			}
		}
		for _, g := range st.Gateways {
			if g.Id != st.Gateway {
				out = append(out, peer{"gateway " + g.Id, g.ApiAddr, c.GRPC})
			}
		}
	}
	if c.Etcd != nil {
		for _, addr := range c.EtcdAddrs {
			out = append(out, peer{"etcd", addr, c.Etcd})
		}
	}
	return out
}

// askExpiries checks all peers at the same time. It ignores those that do not answer, since other
// checks report them.
func askExpiries(ctx context.Context, peers []peer, now time.Time) []*api.Problem {
	ctx, cancel := context.WithTimeout(ctx, expiriesTime)
	defer cancel()
	found := together(peers, func(p peer) *api.Problem {
		at, err := p.by.PeerExpiry(ctx, p.addr)
		if err != nil {
			return nil
		}
		return expiryProblem(fmt.Sprintf("the certificate of %s at %s", p.who, p.addr),
			"renew its file there: it is read again by itself", at, now)
	})
	return slices.DeleteFunc(found, func(p *api.Problem) bool { return p == nil })
}
