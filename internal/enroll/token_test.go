package enroll

import (
	"crypto/x509"
	"errors"
	"net/url"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/block"
)

func TestTokenSurvivesMailAndFindsDamage(t *testing.T) {
	want := NewToken(RoleAdmin, "[fd00::1]:7440", &x509.Certificate{Raw: []byte("authority")})
	text := want.Text()
	if got, err := ParseToken(" " + text[:30] + "\r\n\u00a0" + strings.ToUpper(text[30:]) + "\n"); got != want {
		t.Errorf("%v, %v", got, err)
	}
	for i := range text {
		for _, bad := range []string{text[:i], text[:i] + string(text[i]^1) + text[i+1:]} {
			if got, err := ParseToken(bad); !errors.Is(err, block.Invalid) && got != want {
				t.Errorf("%s: %v, %v", bad, got, err)
			}
		}
	}
}

func FuzzTokenAddressAndIdentity(f *testing.F) {
	f.Add(Token{Role: RoleServer, Addr: "a:1"}.Text())
	f.Add("[::1]:7440")
	f.Add(Identity{RoleServer, "a", "", 1, 2, time.Unix(3, 0)}.URI().Opaque)
	f.Fuzz(func(t *testing.T, text string) {
		if token, err := ParseToken(text); err == nil {
			if again, err := ParseToken(token.Text()); again != token {
				t.Errorf("%v became %v, %v", token, again, err)
			}
		}
		if a, err := ParseAddress(text); err == nil {
			if again, err := ParseAddress(a.At(PortMembership)); again != a {
				t.Errorf("%v became %v, %v", a, again, err)
			}
		}
		if who, err := IdentityOf(&x509.Certificate{URIs: []*url.URL{{Scheme: "firn", Opaque: text}}}); err == nil {
			if again, err := IdentityOf(&x509.Certificate{URIs: []*url.URL{who.URI()}}); again != who {
				t.Errorf("%v became %v, %v", who, again, err)
			}
		}
	})
}

func TestRosterAdmits(t *testing.T) {
	r := Roster{Era: 1, Next: 4, Servers: []Server{{Number: 2, ID: "b"}}}
	for name, c := range map[string]struct {
		who      Identity
		admitted bool
	}{
		"a survivor that has not heard of the rescue": {Identity{ID: "b", Number: 2}, true},
		"a server that has just joined":               {Identity{ID: "d", Number: 4, Era: 1}, true},
		"one that joined after a later rescue":        {Identity{ID: "d", Number: 4, Era: 2}, true},
		"a removed server":                            {Identity{ID: "a", Number: 1, Era: 1}, false},
		"a removed server that has rescued itself":    {Identity{ID: "a", Number: 1, Era: 2}, false},
		"one that joined the side that was given up":  {Identity{ID: "d", Number: 4}, false},
	} {
		if c.who.Role = RoleServer; (r.Admits(c.who) == nil) != c.admitted {
			t.Errorf("%s: %v", name, r.Admits(c.who))
		}
	}
}
