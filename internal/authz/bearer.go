package authz

import (
	"slices"
	"strings"
)

// FromHeader is the gRPC metadata in which the REST API passes on the address of its caller.
const FromHeader = "firn-from"

// OfBearer returns the holder of the token in the value of an Authorization header. Valid refuses it unless the
// value is "Bearer" and a token of the cluster.
func (p *Policy) OfBearer(header, from string) Principal {
	scheme, secret, _ := strings.Cut(header, " ")
	if !strings.EqualFold(scheme, "Bearer") {
		secret = ""
	}
	return p.OfToken(strings.TrimSpace(secret), from)
}

// HasGrant reports whether who has any role for any volumes.
func (p *Policy) HasGrant(who Principal) bool {
	return who.Builtin != "" || who.Carried != "" ||
		slices.ContainsFunc(slices.Concat(who.Names, []string{who.Fingerprint, Anonymous}),
			func(name string) bool { return name != "" && len(p.grants[name]) > 0 })
}

// Accepts reports whether the proof of who is neither revoked nor expired.
func (g *Guard) Accepts(who Principal) bool { return g.Policy().Valid(who, g.now()) == nil }
