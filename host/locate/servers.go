package locate

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"path/filepath"
	"sync"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// derivedPrefix begins the name of the client's profile that Follow keeps on a server. No volume has such a name.
const derivedPrefix = "_cluster-"

// servers is a Cluster of `firn up` processes: a single one, or the members in a profile. Once it has a profile, it
// stays with that cluster.
type servers struct {
	search Search
	// onServer means that a server on this machine may belong to the cluster. On a client, any user could pose as one.
	onServer bool

	mu sync.Mutex
	// holder is nil while the server is single. derived is nil until Follow has got it.
	holder, derived *enroll.Holder
	// local is the ID of the server on this machine, once that has answered as a member.
	local string
	// localAPI and localNBD say whether its plain addresses are in the lists.
	localAPI, localNBD bool
}

func addresses(h *enroll.Holder, port enroll.Port) (out []string) {
	for _, s := range h.Servers() {
		out = append(out, s.Addr.At(port))
	}
	return out
}

// begin makes the first update. It fails only if no call could succeed.
func (c *servers) begin(ctx context.Context, warn func(string)) error {
	switch err := c.update(ctx, ""); {
	case errors.Is(err, enroll.ErrExpired) && !c.onServer:
		return err
	case err != nil && !errors.Is(err, block.Unavailable):
		warn("the cluster's profile cannot be kept current: " + err.Error())
	}
	return nil
}

func (c *servers) update(ctx context.Context, runDir string) (err error) {
	if c.onServer {
		c.meet(c.search.localProfile(ctx))
	}
	c.mu.Lock()
	h, local := c.forData(), c.localAPI
	holder := c.holder
	c.mu.Unlock()
	if h == nil {
		return nil
	}
	if runDir != "" && holder.Profile().Self != "" && (h == holder || time.Now().After(h.Certificate().NotAfter)) {
		dir := filepath.Join(runDir, derivedPrefix+holder.Profile().Cluster.String())
		if h, err = holder.Derive(ctx, dir); err != nil {
			return err
		}
		c.mu.Lock()
		c.derived = h
		c.mu.Unlock()
	}
	if local && h.Profile().Self != "" {
		return nil // the server keeps its profile current
	}
	return h.Refresh(ctx)
}

// meet takes note of the profile that the server on this machine has named.
func (c *servers) meet(dir string) {
	var h *enroll.Holder
	if dir != "" {
		h, _ = enroll.Hold(dir) // a user who may not read it has the plain addresses
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.localAPI = false; h == nil || h.Profile().Self != "" && !isMember(h) {
		return
	}
	c.holder = cmp.Or(c.holder, h)
	if p := h.Profile(); p.Cluster == c.holder.Profile().Cluster {
		c.holder.Learn(p)
		member := p.Self != "" // a server that has left names a client's profile while it stops
		c.local, c.localAPI, c.localNBD = cmp.Or(p.Self, c.local), member, member
	}
}

// forData returns the profile for connections that carry data, or nil. It brings all that depends on the roster up to
// date. c.mu must be locked.
func (c *servers) forData() *enroll.Holder {
	if c.holder == nil {
		return nil
	}
	if c.derived != nil {
		c.derived.Learn(c.holder.Profile())
		c.holder.Learn(c.derived.Profile())
	}
	roster := c.holder.Profile().Roster
	if c.local != "" && roster.Find(c.local) == nil {
		c.localAPI, c.localNBD = false, false
	}
	return cmp.Or(c.derived, c.holder)
}

// Path implements Cluster.
func (c *servers) Path() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if h := cmp.Or(c.derived, c.holder); h != nil {
		return h.Dir()
	}
	return ""
}

// APIs implements Cluster.
func (c *servers) APIs() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	h := c.forData()
	return list(h, c.search.APIs, c.localAPI, c.search.LocalAPI, enroll.PortAPI)
}

// Gateways implements Cluster.
func (c *servers) Gateways() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	h := c.forData()
	return list(h, c.search.Gateways, c.localNBD, c.search.LocalNBD, enroll.PortNBD)
}

func list(h *enroll.Holder, chosen []string, withLocal bool, local string, port enroll.Port) []string {
	switch {
	case len(chosen) > 0:
		return chosen
	case h == nil:
		return []string{local}
	case withLocal:
		return append([]string{local}, addresses(h, port)...)
	}
	return addresses(h, port)
}

// APITLS implements Cluster.
func (c *servers) APITLS(addr string) *tls.Config {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.holder == nil || c.local != "" && addr == c.search.LocalAPI {
		return nil
	}
	return c.holder.Certificates().Config()
}

// GatewayTLS implements Cluster. A server on this machine that is no longer a member cannot pass it.
func (c *servers) GatewayTLS(addr string) *tls.Config {
	c.mu.Lock()
	defer c.mu.Unlock()
	h := c.forData()
	if h == nil || c.localNBD && addr == c.search.LocalNBD {
		return nil
	}
	return h.Certificates().Config()
}

// Export implements Cluster.
func (c *servers) Export(api, nbd string, chosen bool) (string, *tls.Config) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if h := c.forData(); h != nil {
		for _, s := range h.Servers() {
			if addr := s.Addr.At(enroll.PortNBD); addr == nbd || !chosen && s.Addr.At(enroll.PortAPI) == api {
				return addr, h.Certificates().Config()
			}
		}
	}
	return nbd, nil
}

// ClientCertificates returns the certificates that the cluster has issued to this machine, or nil. c may be nil.
func ClientCertificates(c Cluster) *certs.Certificates {
	if c, ok := c.(*servers); ok {
		c.mu.Lock()
		defer c.mu.Unlock()
		if h := c.forData(); h != nil {
			return h.Certificates()
		}
	}
	return nil
}

// ServerCertificates returns those with which a member can serve, and the host that they name. Other machines have
// none. c may be nil.
func ServerCertificates(c Cluster) (_ *certs.Certificates, host string) {
	if c, ok := c.(*servers); ok && Described(c) {
		p := c.holder.Profile()
		if self := p.Roster.Find(p.Self); self != nil {
			return c.holder.Certificates(), self.Addr.Host()
		}
	}
	return nil, ""
}

// Recognizer knows the certificates that the cluster has issued. It is nil if this machine has no profile.
func Recognizer(c Cluster) authz.Recognizer {
	if c, ok := c.(*servers); ok {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.holder != nil {
			return c.holder.Recognize
		}
	}
	return nil
}
