package member

import (
	"cmp"
	"context"
	"crypto/tls"
	"net/http"
	"slices"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/bootstrap"
	"firn.io/firn/internal/enroll"
)

// Formation says how servers form a cluster without invitations. The zero value turns that off.
type Formation struct {
	Peers bootstrap.Peers
	// Servers is how many must agree to found a cluster.
	Servers int
	Secrets bootstrap.Secrets
}

// Elected reports whether the peers have chosen this server to found their cluster, and it has not done so yet.
func (m *Member) Elected() bool { return m.state().Elected }

// Form returns when this empty server has joined the cluster of its peers, or is Elected. It calls waits with each
// reason to wait.
func (m *Member) Form(ctx context.Context, waits func(error)) error {
	self, err := m.newAddress(ctx, "", "")
	if err = cmp.Or(err, m.cfg.Host.CheckEmpty(ctx)); err != nil {
		return err
	}
	retry := func(try func() error) error {
		return bootstrap.Retry(ctx, func(why error) { m.log.Warn("this server waits for its cluster", "err", why) },
			func() (err error) {
				if err = try(); err != nil {
					waits(err)
				}
				return err
			})
	}
	return retry(func() error {
		stop, err := m.serveVote(self)
		if err != nil {
			return err
		}
		var tokens []enroll.Token
		err = retry(func() (err error) { tokens, err = m.canvass(ctx, self); return err })
		if stop(); err != nil { // Join needs the port
			return err
		}
		return bootstrap.UseAny(tokens, func(t enroll.Token) error { return m.Join(ctx, t, string(self)) })
	})
}

// serveVote answers the peers of an empty server, until stop is called.
func (m *Member) serveVote(self enroll.Address) (stop func(), _ error) {
	refusing, err := bootstrap.Refusing()
	if err != nil {
		return nil, err
	}
	l, err := address.Listen("--address", self.At(enroll.PortMembership))
	if err != nil {
		return nil, err
	}
	return m.servePort(l, self, http.NewServeMux(), func() *tls.Config { return refusing }), nil
}

// statusHandler serves bootstrap.PathStatus.
func (m *Member) statusHandler(self enroll.Address) http.Handler {
	return enroll.Handler(func(r *http.Request) (bootstrap.Kind, error) {
		if kind := m.cfg.Formation.Secrets.Proven(*r.TLS); kind != "" {
			return kind, nil
		}
		return "", block.Errorf(block.Denied, "this needs a join secret")
	}, func(_ context.Context, kind bootstrap.Kind, _ struct{}) (bootstrap.Status, error) {
		a := bootstrap.Status{Addr: self, Kind: kind, Founder: m.state().Founder}
		if p := m.Ports(); p != nil {
			a.Authority = p.authorities.Servers.Raw
		}
		return a, nil
	})
}

// canvass asks the peers once, and stores this server's vote. It succeeds with tokens if they have a cluster, and
// without any if this server is elected.
func (m *Member) canvass(ctx context.Context, self enroll.Address) ([]enroll.Token, error) {
	f, voted := m.cfg.Formation, m.state().Founder
	secret := f.Secrets[bootstrap.Server]
	addrs, unknown := f.Peers.Resolve(ctx, self)
	all, silent := secret.Survey(ctx, append(addrs, self, cmp.Or(voted, self)))
	if i := slices.IndexFunc(all, func(a bootstrap.Status) bool { return a.Kind != bootstrap.Server }); i >= 0 {
		return nil, block.Errorf(block.Denied,
			"the server at %s takes this join secret for that of a %s: give all servers the same --join-secrets",
			all[i].Addr, all[i].Kind)
	}
	tokens, err := secret.Tokens(all, "")
	if err != nil {
		return nil, err
	}
	if len(tokens) > 0 { // whoever has seen a cluster helps to found no other
		return tokens, m.save(func(s *savedState) error { s.Founder = tokens[0].Addr; return nil })
	}
	if err := cmp.Or(unknown, silent); err != nil {
		return nil, err
	}
	founder, undecided := vote(self, voted, all, f.Servers)
	err = m.save(func(s *savedState) error { s.Founder, s.Elected = founder, undecided == nil; return nil })
	return nil, cmp.Or(err, undecided)
}

// vote returns the next vote of an empty server, and nil if it is elected (M6). all has the answers of all its peers,
// of itself and of the server that it has voted for, ordered by address. None of them is a member.
//
// A vote for another server moves only where that server's own vote has gone, since it may have been counted.
func vote(self, voted enroll.Address, all []bootstrap.Status, needed int) (enroll.Address, error) {
	if len(all) < needed {
		return voted, block.Errorf(block.Unavailable,
			"a new cluster needs %d servers, and --peers leads to %d: start the others, or lower --initial-servers",
			needed, len(all))
	}
	if voted == "" || voted == self {
		voted = all[0].Addr
	} else if i := slices.IndexFunc(all, func(a bootstrap.Status) bool { return a.Addr == voted }); i >= 0 {
		voted = cmp.Or(all[i].Founder, voted)
	}
	if voted != self {
		return voted, block.Errorf(block.Unavailable, "the server at %s is to found the cluster: see its log", voted)
	}
	for _, a := range all {
		if a.Founder != self {
			return voted, block.Errorf(block.Unavailable,
				"the server at %s has not yet agreed to a new cluster: see its log", a.Addr)
		}
	}
	return voted, nil
}

// Found makes an Elected server, whose etcd runs, a cluster of one, with effect from its next Start. Access is enforced
// before any port opens.
func (m *Member) Found(ctx context.Context) error {
	a, err := m.firstAdmission(ctx, "")
	if err == nil {
		err = m.cfg.Access.Put(ctx, meta.InvitedEntry(), meta.ModeEntry(authz.Enforce))
	}
	if err != nil {
		return err
	}
	return m.save(func(s *savedState) error { s.admit(a); return nil })
}
