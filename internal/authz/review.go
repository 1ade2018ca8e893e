package authz

import (
	"slices"
	"time"

	"firn.io/firn/internal/block"
)

// Holder returns the holder of the best token with that name or fingerprint: of those that are not revoked, the one
// that lasts longest.
func (p *Policy) Holder(name string) (who Principal, found bool) {
	for _, t := range p.rules.Tokens {
		better := !found || p.revoked[who.Fingerprint] || !p.revoked[t.Fingerprint] && t.Expires.After(who.Expires)
		if better && (t.Name == name || t.Fingerprint == name) {
			who, found = Principal{Names: []string{t.Name}, Fingerprint: t.Fingerprint, Expires: t.Expires, Token: true,
				Strict: true}, true
		}
	}
	return who, found
}

// rightsOf returns the rights that a role gives, for all volumes or only for some.
func rightsOf(role Role, all bool) []Right {
	return slices.DeleteFunc(slices.Clone(rights[role]), func(r Right) bool { return !all && r.OfCluster() })
}

// HasRole reports whether who was granted all rights of a role for v, or for all volumes if v is zero.
func (p *Policy) HasRole(who Principal, role Role, v Volume) bool {
	return !slices.ContainsFunc(rightsOf(role, v == Volume{}), func(r Right) bool {
		_, granted := p.Find(who, r, v)
		return !granted
	})
}

// Includes reports whether o is needless beside g, because g has at least its rights for its pattern or for All.
func (g Grant) Includes(o Grant) bool {
	return g.Who == o.Who && (g.Pattern == All || g.Pattern == o.Pattern) &&
		!slices.ContainsFunc(rightsOf(o.Role, o.Pattern == All), func(r Right) bool { return !g.Role.Has(r) })
}

// hasAdmin reports whether anybody can use a grant of Admin. A name that has tokens in the policy before is taken to
// have no certificate.
func (p *Policy) hasAdmin(before *Policy, now time.Time) bool {
	return slices.ContainsFunc(p.rules.Grants, func(g Grant) bool {
		if g.Role != Admin || g.Pattern != All {
			return false
		}
		if _, byToken := before.Holder(g.Who); byToken {
			who, found := p.Holder(g.Who)
			return found && p.Valid(who, now) == nil
		}
		return !p.revoked[g.Who]
	})
}

// CheckLockout refuses a change of policy after which the caller is no admin any more, or nobody with a grant is.
func CheckLockout(before, after *Policy, caller Principal, now time.Time) error {
	switch {
	case before.hasAdmin(before, now) && !after.hasAdmin(before, now):
		return block.Errorf(block.Invalid,
			"that is the last admin with a grant: first grant the role to somebody else, or add --force if root on a server is enough")
	case !before.Allows(caller, Administer, Volume{}, now) || after.Allows(caller, Administer, Volume{}, now):
		return nil
	case before.rules.Mode != after.rules.Mode:
		return block.Errorf(block.Invalid,
			"this would lock you out, since %q is no admin: first grant that role with `firn access grant`, or run this as root on a server", caller)
	}
	return block.Errorf(block.Invalid, "this would lock you out, since you are %q: let another admin do it, or add --force",
		caller)
}
