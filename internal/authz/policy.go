package authz

import (
	"slices"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

// Mode says what happens to a request that no grant allows. The names are stored.
type Mode string

// The modes. One that this build does not know counts as Enforce.
const (
	Open    Mode = "open"    // it is allowed
	Report  Mode = "report"  // it is allowed and logged
	Enforce Mode = "enforce" // it is refused
)

// Volume is what a right is asked for. For a snapshot it is the snapshot's volume. Name is the name in the catalog,
// never the client's spelling. ID is zero for a volume that is yet to be made.
type Volume struct {
	Name string
	ID   block.VolumeID
	// Export is the name that Principal.Uses goes by. It differs from Name while the volume is unfinished or trashed.
	Export string
}

// Pattern selects volumes: a name, a prefix followed by "*", or a UUID, which survives renames.
type Pattern string

// All selects all volumes.
const All Pattern = "*"

// ID returns the volume that the pattern selects, if it is a UUID.
func (p Pattern) ID() (block.VolumeID, bool) {
	const uuidLength = 36
	if len(p) != uuidLength { // spares the error's text
		return block.VolumeID{}, false
	}
	id, err := block.ParseUUID(string(p))
	return id, err == nil
}

// selector is a Pattern that was taken apart.
type selector struct {
	name   string // in lower case
	prefix bool
	id     block.VolumeID
}

func (p Pattern) selector() selector {
	if id, ok := p.ID(); ok {
		return selector{id: id}
	}
	name, prefix := strings.CutSuffix(strings.ToLower(string(p)), string(All))
	return selector{name: name, prefix: prefix}
}

// selectors yields every selector of v.
func (v Volume) selectors(yield func(selector) bool) {
	name := strings.ToLower(v.Name)
	for i := range len(name) + 1 {
		if !yield(selector{name: name[:i], prefix: true}) {
			return
		}
	}
	if (name == "" || yield(selector{name: name})) && !v.ID.IsZero() {
		yield(selector{id: v.ID})
	}
}

// Matches reports whether the pattern selects v. Like the catalog, it ignores case. A UUID does not select a volume
// that merely has it as its name.
func (p Pattern) Matches(v Volume) bool {
	s, name := p.selector(), strings.ToLower(v.Name)
	if s.prefix {
		return strings.HasPrefix(name, s.name)
	}
	return name != "" && s.name == name || !v.ID.IsZero() && s.id == v.ID
}

// Grant gives a role for some volumes to a name or a fingerprint.
type Grant struct {
	Who     string
	Role    Role
	Pattern Pattern
	// For is the id of the Kubernetes volume whose publication has made the grant, or empty.
	For string
}

// Token is what is kept of a token.
type Token struct {
	Name, Fingerprint string
	Expires           time.Time
}

// Rules is all that a cluster stores about access.
type Rules struct {
	Mode   Mode
	Grants []Grant
	Tokens []Token
	// Revoked lists names and fingerprints that are refused in every mode.
	Revoked  []string
	Sessions []Session
}

// Policy is Rules with an index. It never changes.
type Policy struct {
	rules    Rules
	grants   map[string]map[selector][]Grant // by Grant.Who
	tokens   map[string]Token                // by fingerprint
	sessions map[string]Session              // by fingerprint, without links
	revoked  map[string]bool
}

// NewPolicy indexes rules, which must not change afterwards.
func NewPolicy(rules Rules) *Policy {
	p := &Policy{rules: rules, grants: map[string]map[selector][]Grant{}, tokens: map[string]Token{},
		sessions: map[string]Session{}, revoked: map[string]bool{}}
	for _, g := range rules.Grants {
		if p.grants[g.Who] == nil {
			p.grants[g.Who] = map[selector][]Grant{}
		}
		s := g.Pattern.selector()
		p.grants[g.Who][s] = append(p.grants[g.Who][s], g)
	}
	for _, t := range rules.Tokens {
		p.tokens[t.Fingerprint] = t
	}
	for _, s := range rules.Sessions {
		if !s.IsLink() {
			p.sessions[s.Fingerprint] = s
		}
	}
	for _, who := range rules.Revoked {
		p.revoked[who] = true
	}
	return p
}

// Rules returns what the policy was made from. The caller must not change it.
func (p *Policy) Rules() Rules { return p.rules }

// Enforces reports whether who is refused what no grant allows.
func (p *Policy) Enforces(who Principal) bool {
	return who.Strict || p.rules.Mode != Open && p.rules.Mode != Report
}

// OfToken returns the holder of a token or a session. Valid refuses it if the secret is unknown or has expired.
func (p *Policy) OfToken(secret, from string) Principal {
	fingerprint := Fingerprint([]byte(secret))
	if s, ok := p.sessions[fingerprint]; ok {
		return s.Principal(from)
	}
	who := Principal{Token: true, Strict: true, From: from}
	if t, ok := p.tokens[fingerprint]; ok {
		who.Names, who.Fingerprint, who.Expires = []string{t.Name}, t.Fingerprint, t.Expires
	}
	return who
}

// Valid refuses a principal whose proof was revoked or has expired.
func (p *Policy) Valid(who Principal, now time.Time) error {
	_, listed := p.tokens[who.Fingerprint]
	switch {
	case who.Builtin != "":
		return nil
	case who.Session != "" && !now.Before(p.sessions[who.Session].Expires):
		return ErrSessionEnded
	case who.Token && !listed:
		return block.Errorf(block.Denied, "the token was removed, or is of another cluster: ask an admin for a new one, or run `firn logout`")
	case !who.Expires.IsZero() && !now.Before(who.Expires):
		return block.Errorf(block.Denied, "the credentials of %q have expired: ask an admin for new ones", who)
	case p.revoked[who.Fingerprint] || slices.ContainsFunc(who.Names, func(n string) bool { return p.revoked[n] }):
		return block.Errorf(block.Denied, "the access of %q was revoked: ask an admin of the cluster", who)
	}
	return nil
}

// Find returns a grant that gives who a right. It looks at neither the mode nor revocations.
func (p *Policy) Find(who Principal, right Right, v Volume) (Grant, bool) {
	if who.Exceeds(right) {
		return Grant{}, false
	}
	for _, role := range []Role{who.Builtin, who.Carried} {
		if role.Has(right) {
			return Grant{Who: who.String(), Role: role, Pattern: All}, true
		}
	}
	for _, name := range who.Uses {
		if User.Has(right) && (Pattern(name) == All || name == strings.ToLower(v.Export)) {
			return Grant{Who: who.String(), Role: User, Pattern: Pattern(name)}, true
		}
	}
	if right.OfCluster() {
		v = Volume{}
	}
	for _, name := range slices.Concat(who.Names, []string{who.Fingerprint, Anonymous}) {
		granted := p.grants[name]
		if granted == nil || name == "" {
			continue
		}
		for s := range v.selectors {
			for _, g := range granted[s] {
				if g.Role.Has(right) && (g.Role != Member || !who.Token) {
					return g, true
				}
			}
		}
	}
	return Grant{}, false
}
