package authz

import (
	"errors"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
)

func TestPastedTokens(t *testing.T) {
	token := NewToken()
	for _, text := range []string{token + "\n", "\ufeff" + token + "\r\n", " " + token[:40] + "\n " + token[40:]} {
		if got, err := ParseToken(text); got != token {
			t.Errorf("%q: %v", text, err)
		}
	}
	for i := range token {
		changed := []byte(token)
		changed[i] ^= 1
		for _, text := range []string{token[:i], string(changed), token + "\n" + token} {
			_, err := ParseToken(text)
			if !errors.Is(err, block.Invalid) || strings.Contains(err.Error(), token[20:40]) {
				t.Errorf("%q: %v", text, err)
			}
		}
	}
}

func TestBadGrants(t *testing.T) {
	for _, c := range [][3]string{{"", "use", "*"}, {"a\n", "use", "*"}, {"uid:1", "use", "*"}, {"user:", "use", "*"},
		{"sha256:ab", "use", "*"}, {"*", "use", "*"}, {NewToken(), "use", "*"}, {"a", "root", "*"}, {"a", "use", ""},
		{"a", "use", "*a"}, {"a", "use", "a?"}, {"a", "use", "a@b"}, {"a", "use", "a\n"}, {"a", "admin", "a*"}} {
		if _, err := ParseGrant(c[0], c[1], c[2]); !errors.Is(err, block.Invalid) {
			t.Errorf("%q: %v", c, err)
		}
	}
}

func FuzzTokensAndGrants(f *testing.F) {
	f.Add(formatToken(make([]byte, tokenBytes))+"\r\n", "Team-*")
	f.Add(Fingerprint(nil), block.VolumeID{1}.String())
	f.Fuzz(func(t *testing.T, text, pattern string) {
		if token, err := ParseToken(text); err == nil {
			if again, _ := ParseToken(token); again != token || len(token) != tokenLength || CheckWho(token) == nil {
				t.Fatalf("%q", token)
			}
		}
		if g, err := ParseGrant(text, "use", pattern); err == nil {
			if again, _ := ParseGrant(g.Who, "use", string(g.Pattern)); again != g {
				t.Fatalf("%+v, then %+v", g, again)
			}
		}
	})
}
