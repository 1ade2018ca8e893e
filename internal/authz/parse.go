package authz

import (
	"cmp"
	"encoding/hex"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"firn.io/firn/internal/block"
)

// MaxWhoBytes bounds the name of a principal. A DNS name fits, and so does an iSCSI account with its prefix.
const MaxWhoBytes = 260

// oneOf returns text if it is among the known words.
func oneOf[T ~string](what, text string, known []T) (T, error) {
	if slices.Contains(known, T(text)) {
		return T(text), nil
	}
	var words []string
	for _, k := range known {
		words = append(words, string(k))
	}
	return "", block.Errorf(block.Invalid, "there is no %s %.40q: use one of %s", what, text, strings.Join(words, ", "))
}

// ParseRole returns the role with that name.
func ParseRole(text string) (Role, error) { return oneOf("role", text, Roles) }

// ParseRight returns the right with that name.
func ParseRight(text string) (Right, error) { return oneOf("right", text, rights[Member]) }

// ParseMode returns the mode with that name.
func ParseMode(text string) (Mode, error) { return oneOf("mode", text, []Mode{Open, Report, Enforce}) }

var patternSyntax = regexp.MustCompile(`^(\*|[a-zA-Z0-9][a-zA-Z0-9._-]{0,62}\*?)$`)

// ParsePattern returns a pattern in its stored form, which is lower case.
func ParsePattern(text string) (Pattern, error) {
	if !patternSyntax.MatchString(text) {
		return "", block.Errorf(block.Invalid,
			"the pattern %.80q can match no volume: write a volume's name or UUID, or the start of names with one '*' at the end", text)
	}
	return Pattern(strings.ToLower(text)), nil
}

// CheckWho returns an error unless a principal can have that name or fingerprint.
func CheckWho(who string) error {
	kind, name, prefixed := strings.Cut(who, ":")
	switch {
	case who == "" || len(who) > MaxWhoBytes || !utf8.ValidString(who) || who != strings.TrimSpace(who) ||
		strings.ContainsFunc(who, func(r rune) bool { return !unicode.IsPrint(r) }):
		return block.Errorf(block.Invalid, "nobody can be called %.80q: use 1 to %d printable characters", who,
			MaxWhoBytes)
	case strings.HasPrefix(who, TokenPrefix):
		return block.Errorf(block.Invalid, "that is a token, which is secret: give its name, as `firn token ls` shows it")
	case strings.HasPrefix(who, FingerprintPrefix):
		if sum, _ := hex.DecodeString(name); len(sum) != 32 || hex.EncodeToString(sum) != name {
			return block.Errorf(block.Invalid,
				"%.120q is no fingerprint: write sha256: and 64 hex digits in lower case, without colons", who)
		}
	case prefixed && (name == "" || !slices.Contains([]string{UserPrefix, GroupPrefix, CHAPPrefix}, kind+":")):
		return block.Errorf(block.Invalid,
			"nobody can be called %.80q: write the name of a certificate or token, user:NAME, group:NAME, chap:NAME or sha256:FINGERPRINT", who)
	case strings.HasSuffix(who, string(All)):
		return block.Errorf(block.Invalid, "%.80q is a pattern, which only volumes have: give one name, or %s for everybody",
			who, Anonymous)
	}
	return nil
}

// ParseGrant returns a grant in its stored form.
func ParseGrant(who, role, pattern string) (Grant, error) {
	r, badRole := ParseRole(role)
	p, badPattern := ParsePattern(pattern)
	if err := cmp.Or(CheckWho(who), badRole, badPattern); err != nil {
		return Grant{}, err
	}
	if r.Has(Administer) && p != All {
		return Grant{}, block.Errorf(block.Invalid,
			"the role %s is for the whole cluster: give it for '*', or give the role owner for %q", r, p)
	}
	return Grant{Who: who, Role: r, Pattern: p}, nil
}
