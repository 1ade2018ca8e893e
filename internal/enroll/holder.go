package enroll

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"sync"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
)

// stragglerTime is how long Refresh waits for the other servers once one has answered. The first may be one that a
// rescue has given up, and that does not know it.
const stragglerTime = 300 * time.Millisecond

// ErrExpired means that a client was away for too long to renew its certificate.
var ErrExpired = errors.New("it has expired, so run `firn invite --client` on a server, and `firn join` here")

// Holder is a process's use of a profile. It keeps a client's profile current, and only reads that of a server. It is
// safe for concurrent use, and many processes may hold one profile.
type Holder struct {
	dir          string
	certificates *certs.Certificates

	mu sync.Mutex
	// profile has the newest roster that this process has seen.
	profile Profile
	// answered has the servers that have answered the last Refresh, by ID.
	answered map[string]bool
}

// Hold opens the profile in dir. The error has kind NotFound if there is none.
func Hold(dir string) (_ *Holder, err error) {
	h := &Holder{dir: dir}
	if h.profile, err = LoadProfile(dir); err != nil {
		return nil, err
	}
	if len(h.profile.Roster.Servers) == 0 {
		return nil, block.Errorf(block.Corrupt, "the profile in %s lists no server", dir)
	}
	h.certificates, err = ProfileFiles(dir).OpenVerifying("the cluster", tls.VersionTLS13,
		func(c tls.ConnectionState) error { return h.Profile().Roster.AdmitsPeer(c) })
	if err != nil {
		return nil, err
	}
	return h, nil
}

// Dir returns the folder of the profile.
func (h *Holder) Dir() string { return h.dir }

// Certificates returns the profile's certificates. They refuse servers that are no longer members.
func (h *Holder) Certificates() *certs.Certificates { return h.certificates }

// Profile returns the profile, with what other processes have stored meanwhile.
func (h *Holder) Profile() Profile {
	if stored, err := LoadProfile(h.dir); err == nil {
		h.Learn(stored)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.profile
}

// Learn takes the roster of p, if it is a newer one of the same cluster.
func (h *Holder) Learn(p Profile) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if p.Cluster == h.profile.Cluster && p.Roster.Newer(h.profile.Roster) && len(p.Roster.Servers) > 0 {
		h.profile.Roster = p.Roster
	}
}

// Servers returns the servers in order of preference: those that answer and stay, and among them the profile's own.
func (h *Holder) Servers() []Server {
	p := h.Profile()
	h.mu.Lock()
	defer h.mu.Unlock()
	rank := func(s Server) int {
		switch {
		case !h.answered[s.ID]:
			return 3
		case s.Leaving:
			return 2
		case s.ID != p.Self:
			return 1
		}
		return 0
	}
	return slices.SortedStableFunc(slices.Values(p.Roster.Servers), func(a, b Server) int { return rank(a) - rank(b) })
}

// Certificate returns the certificate that is in force.
func (h *Holder) Certificate() *x509.Certificate { return h.certificates.Config().Certificates[0].Leaf }

// Refresh asks the servers for their roster. A client stores it, and renews its certificate if that is due. The error
// has kind Unavailable if no server answers, unless it is ErrExpired.
func (h *Holder) Refresh(ctx context.Context) error {
	if err := h.survey(ctx); err != nil {
		if end := h.Certificate().NotAfter; time.Now().After(end) && h.Profile().Self == "" {
			return block.Wrap(block.Denied, ErrExpired, "the certificate in %s was valid until %s", h.dir,
				end.Format(time.DateOnly))
		}
		return block.Wrap(block.Unavailable, err, "no server of the cluster answers")
	}
	p, held := h.Profile(), h.Certificate()
	if p.Self != "" {
		return nil
	}
	var g grant
	who, renewal := IdentityOf(held)
	if renewal == nil && time.Now().After(who.Renew) {
		g, renewal = h.renew(ctx, h.Servers())
	}
	if stored, _ := LoadProfile(h.dir); g.pair == nil && !p.Roster.Newer(stored.Roster) {
		return renewal
	}
	g.Cluster, g.Roster = p.Cluster, p.Roster
	return inFolder(ctx, h.dir, func(f folder) error {
		if stored, err := LoadProfile(h.dir); err != nil || stored.Cluster != p.Cluster {
			return block.Errorf(block.NotFound, "%s no longer has the profile of this cluster", h.dir)
		}
		if !h.Certificate().Equal(held) {
			g.pair = nil // another process has renewed it, or joined with another role
		}
		if err := f.store(g); err != nil {
			return err
		}
		return renewal
	})
}

// survey asks all servers at once. It fails if none answers.
func (h *Holder) survey(ctx context.Context) (failure error) {
	ctx, cancel := context.WithTimeout(ctx, 2*DialTime)
	defer cancel()
	caller := NewCaller(h.certificates.Config)
	defer caller.Close()
	type answer struct {
		from string
		err  error
	}
	servers, answers, answered := h.Servers(), make(chan answer), map[string]bool{}
	for _, s := range servers {
		go func() {
			var a ClientResponse
			err := caller.Call(ctx, s.Addr, PathRefresh, ClientRequest{}, &a)
			if err == nil {
				h.Learn(Profile{Cluster: a.Cluster, Roster: a.Roster})
			}
			answers <- answer{s.ID, err}
		}()
	}
	for range servers {
		if a := <-answers; a.err != nil {
			failure = a.err
		} else if answered[a.from] = true; len(answered) == 1 {
			defer time.AfterFunc(stragglerTime, cancel).Stop()
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.answered = answered; len(answered) > 0 {
		return nil
	}
	return failure
}

// CheckRevoked returns an error if the preferred server refuses to renew a client's certificate. Refresh notices that
// only when a renewal is due. The profile is not changed.
func (h *Holder) CheckRevoked(ctx context.Context) error {
	all := h.Servers()
	if _, err := h.renew(ctx, all[:min(1, len(all))]); errors.Is(err, block.Denied) {
		return err
	}
	return nil
}

// renew gets a client's certificate from any of servers.
func (h *Holder) renew(ctx context.Context, servers []Server) (g grant, err error) {
	caller := NewCaller(h.certificates.Config)
	defer caller.Close()
	var due time.Time
	if who, _ := IdentityOf(h.Certificate()); who.Role != RoleServer {
		due = who.Renew
	}
	for _, s := range servers {
		if g, err = obtain(s.Addr, due, func(q ClientRequest, a *ClientResponse) error {
			return caller.Call(ctx, s.Addr, PathRefresh, q, a)
		}); err == nil {
			return g, nil
		}
	}
	return grant{}, err
}

// Derive uses a server's profile to get that of a client with RoleAttach, and stores it in dir.
func (h *Holder) Derive(ctx context.Context, dir string) (*Holder, error) {
	g, err := h.renew(ctx, h.Servers())
	if err != nil {
		return nil, err
	}
	if err := MakeFolder(dir); err != nil {
		return nil, err
	}
	if err := inFolder(ctx, dir, func(f folder) error { return f.store(g) }); err != nil {
		return nil, err
	}
	return Hold(dir)
}
