package authz

import (
	"time"

	"firn.io/firn/internal/block"
)

// LinkPrefix begins the secret of a link that signs in to the console.
const LinkPrefix = "firn_link_"

// ErrSessionEnded refuses a session that has expired or was signed out.
var ErrSessionEnded = block.Errorf(block.Denied,
	"the session has ended: sign in again, with a link of `firn console` or a token")

// Session lets a browser act as the one who has asked for it. Its secret has the form of a token. A link is a
// Session too, but its secret is good only for getting the real one.
type Session struct {
	Fingerprint string
	Expires     time.Time
	// Lasts is, for a link, how long the session that it gives will last. Otherwise it is 0.
	Lasts time.Duration
	// Maker is a result of Principal.Delegate.
	Maker Principal
}

// IsLink reports whether s is yet to be exchanged for a session.
func (s Session) IsLink() bool { return s.Lasts != 0 }

// Principal returns who acts through the session.
func (s Session) Principal(from string) Principal {
	who := s.Maker
	who.Session, who.Expires, who.From = s.Fingerprint, s.Expires, from
	return who
}

// Delegate returns what a session keeps of p. Grants and revocations go on to count as they do for p. A builtin role
// becomes a carried one, since a session must be able to end, and must never pass for a server.
func (p Principal) Delegate(limit Role) Principal {
	out := Principal{Names: p.Names, Fingerprint: p.Fingerprint, Token: p.Token, Expires: p.Expires,
		Carried: p.Carried, Strict: p.Strict, OnServer: p.OnServer, Limit: limit}
	if p.Builtin != "" {
		out.Names, out.Carried = []string{p.String()}, Admin
	}
	return out
}

// Exceeds reports whether a right is beyond the principal's Limit.
func (p Principal) Exceeds(right Right) bool { return p.Limit != "" && !p.Limit.Has(right) }

// AllowsSome reports whether who has a right for the cluster, or for any volume at all.
func (g *Guard) AllowsSome(who Principal, right Right) bool {
	if g.Allows(who, right, Volume{}) {
		return true
	}
	for _, name := range append([]string{who.Fingerprint, Anonymous}, who.Names...) {
		for s := range g.Policy().grants[name] {
			if g.Allows(who, right, Volume{Name: s.name, ID: s.id}) {
				return true
			}
		}
	}
	return false
}
