package authz

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

var noon = time.Unix(1e9, 0)

func called(names ...string) Principal { return Principal{Names: names} }

func pick[T any](r *rand.Rand, from ...T) T { return from[r.IntN(len(from))] }

func TestPatterns(t *testing.T) {
	id := block.VolumeID{0xab}
	for _, c := range []struct {
		pattern string
		v       Volume
		want    bool
	}{
		{"*", Volume{}, true},
		{"a*", Volume{}, false},
		{"", Volume{}, false},
		{block.VolumeID{}.String(), Volume{Name: "new"}, false},
		{"team-a-*", Volume{Name: "Team-A-db"}, true},
		{"team-a-*", Volume{Name: "team-ab"}, false},
		{"db", Volume{Name: "db2"}, false},
		{strings.ToUpper(id.String()), Volume{Name: "renamed", ID: id}, true},
		{id.String(), Volume{Name: id.String(), ID: block.VolumeID{1}}, false},
		{"ab*", Volume{Name: "db", ID: id}, false},
	} {
		p := NewPolicy(Rules{Grants: []Grant{{Who: "a", Role: User, Pattern: Pattern(c.pattern)}}})
		if _, found := p.Find(called("a"), Write, c.v); found != c.want || Pattern(c.pattern).Matches(c.v) != c.want {
			t.Errorf("%+v", c)
		}
	}
}

// TestGuardAgainstModel compares the index with a walk through all grants.
func TestGuardAgainstModel(t *testing.T) {
	r, id := rand.New(rand.NewPCG(1, 2)), block.VolumeID{7}
	for range 20000 {
		rules := Rules{Mode: pick(r, Open, Report, Enforce, "newer"), Revoked: []string{pick(r, "a", "f", "x", "y")}}
		for range r.IntN(8) {
			rules.Grants = append(rules.Grants, Grant{Who: pick(r, "a", "b", "f", "", Anonymous),
				Role:    pick(r, pick(r, Roles...), pick(r, Roles...), "newer"),
				Pattern: pick(r, All, "d*", "db", "db*", "e", Pattern(id.String()))})
		}
		q := Request{Right: pick(r, rights[Member]...),
			Who: Principal{Names: pick(r, nil, []string{"a"}, []string{"b", "a"}), Fingerprint: pick(r, "", "f"),
				Strict: r.IntN(2) == 0},
			Volume: Volume{Name: pick(r, "", "d", "DB", "db2"), ID: pick(r, id, block.VolumeID{})}}
		is := func(name string) bool {
			return slices.Contains(q.Who.Names, name) || name != "" && name == q.Who.Fingerprint
		}
		granted := slices.ContainsFunc(rules.Grants, func(g Grant) bool {
			return (is(g.Who) || g.Who == Anonymous) && g.Role.Has(q.Right) && g.Pattern.Matches(q.Volume) &&
				(g.Pattern == All || !q.Right.OfCluster())
		})
		var want, logged Result
		switch {
		case is(rules.Revoked[0]), !granted && (q.Who.Strict || rules.Mode == Enforce || rules.Mode == "newer"):
			want = Refused
		case !granted && rules.Mode == Report:
			want = WouldRefuse
		}
		g := NewGuard(rules, time.Now, func(e Event) { logged += e.Result })
		err := g.Check(q)
		if logged != want || errors.Is(err, block.Denied) != (want == Refused) ||
			g.Allows(q.Who, q.Right, q.Volume) != (err == nil) {
			t.Fatalf("%+v, %+v: %v, logged %q, want %q", rules, q, err, logged, want)
		}
		if g.Set(Rules{Mode: Enforce, Grants: []Grant{q.Suggestion()}}); g.Check(q) != nil {
			t.Fatalf("%+v does not allow %+v", q.Suggestion(), q)
		}
	}
}

func TestCredentials(t *testing.T) {
	secret := NewToken()
	rules := Rules{Mode: Open, Grants: []Grant{{Who: "a", Role: Member, Pattern: All}}, Revoked: []string{"user:root"},
		Tokens: []Token{{Name: "a", Fingerprint: Fingerprint([]byte(secret)), Expires: noon}}}
	p, before := NewPolicy(rules), noon.Add(-time.Second)
	holder := p.OfToken(secret, "")
	forged := OfCertificate(&x509.Certificate{Subject: pkix.Name{CommonName: "user:root"}}, "")
	for what, holds := range map[string]bool{
		"a token is valid":        p.Valid(holder, before) == nil,
		"a token expires":         p.Valid(holder, noon) != nil,
		"a token is no member":    !p.Allows(holder, Replicate, Volume{}, before),
		"a foreign token fails":   p.Valid(p.OfToken(NewToken(), ""), before) != nil,
		"its hash is no token":    p.Valid(p.OfToken(holder.Fingerprint, ""), before) != nil,
		"a removed token fails":   NewPolicy(Rules{Mode: Open}).Valid(holder, before) != nil,
		"root cannot be revoked":  p.Valid(Principal{Names: []string{"user:root"}, Builtin: Admin}, noon) == nil,
		"no certificate is users": len(forged.Names) == 0,
	} {
		if !holds {
			t.Error("not true:", what)
		}
	}
}

func TestLockout(t *testing.T) {
	admins := func(names ...string) (out []Grant) {
		for _, name := range names {
			out = append(out, Grant{Who: name, Role: Admin, Pattern: All})
		}
		return out
	}
	root := Principal{Builtin: Admin}
	valid, expired := Token{"a", "1", noon.Add(time.Hour)}, Token{"a", "2", noon}
	for i, c := range []struct {
		before, after Rules
		caller        Principal
		want          string
	}{
		{Rules{Mode: Open}, Rules{Mode: Enforce}, root, "<nil>"},
		{Rules{Mode: Open}, Rules{Mode: Enforce}, called("a"), "is no admin"},
		{Rules{Grants: admins("a")}, Rules{}, root, "last admin"},
		{Rules{Grants: admins("a")}, Rules{Grants: admins("a"), Revoked: []string{"a"}}, root, "last admin"},
		{Rules{Grants: admins("a", "b")}, Rules{Grants: admins("b")}, called("b"), "<nil>"},
		{Rules{Grants: admins("a", "b")}, Rules{Grants: admins("b")}, called("a"), "lock you out"},
		{Rules{Grants: admins("a"), Tokens: []Token{valid, expired}},
			Rules{Grants: admins("a"), Tokens: []Token{expired}}, root, "last admin"},
		{Rules{Grants: admins("a"), Tokens: []Token{expired}}, Rules{Grants: admins("a")}, root, "<nil>"},
	} {
		err := CheckLockout(NewPolicy(c.before), NewPolicy(c.after), c.caller, noon)
		if !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%d: %v, want %s", i, err, c.want)
		}
	}
}

// BenchmarkCheck has 10,000 grants, all for names of the caller, and a volume with the longest name. Only the grant
// that is looked at last allows the request.
func BenchmarkCheck(b *testing.B) {
	q := Request{Who: called("user:a", "user:1", "group:a", "group:1"), Right: Write,
		Volume: Volume{Name: strings.Repeat("v", 63), ID: block.VolumeID{1}}}
	rules := Rules{Mode: Enforce, Grants: []Grant{{Who: Anonymous, Role: User, Pattern: Pattern(q.Volume.ID.String())}}}
	for i := range 9999 {
		rules.Grants = append(rules.Grants,
			Grant{Who: q.Who.Names[i%4], Role: User, Pattern: Pattern(fmt.Sprint("v", i, "*"))})
	}
	g := NewGuard(rules, time.Now, func(Event) {})
	for b.Loop() {
		if err := g.Check(q); err != nil {
			b.Fatal(err)
		}
	}
}
