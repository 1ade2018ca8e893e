package doctor

import (
	"bytes"
	"regexp"
	"strings"

	"firn.io/firn/internal/authz"
)

const (
	withheld = "(secret)"
	// minSecret keeps values such as "1" from being taken for secrets.
	minSecret   = 8
	secretWords = `secret|password|passphrase|token|credential|signature|access.?key|api.?key`
)

var secretName = regexp.MustCompile(`(?i)` + secretWords + `|key$|join$`)

// redactions keep their first group. None takes a quote out of JSON.
var redactions = []*regexp.Regexp{
	regexp.MustCompile(`()(?:` + authz.TokenPrefix + `|` + authz.LinkPrefix + `)[\w-]+`),
	regexp.MustCompile(`()firn1[a-z2-7]{32,}`),          // an invitation
	regexp.MustCompile(`(^|\\n|[^\\\w])[0-9a-f]{64}\b`), // a store key
	regexp.MustCompile(`()-----BEGIN [A-Z ]*PRIVATE KEY-----[^"]*?-----END [A-Z ]*-----`),
	regexp.MustCompile(`(?i)((?:` + secretWords + `)\w*=|Bearer )[^\s"\\&]+`),
}

var userOfURL = regexp.MustCompile(`://[^\s"/@:]*:[^\s"]*@`)

// redact is the second line of defence: it removes what looks like a secret, and the secrets of the environment.
func redact(text []byte, environment []string) []byte {
	for _, variable := range environment {
		if name, value, _ := strings.Cut(variable, "="); secretName.MatchString(name) && len(value) >= minSecret {
			text = bytes.ReplaceAll(text, []byte(value), []byte(withheld))
		}
	}
	for _, pattern := range redactions {
		text = pattern.ReplaceAll(text, []byte("${1}"+withheld))
	}
	return userOfURL.ReplaceAll(text, []byte("://"+withheld+"@"))
}
