package signin

import (
	"fmt"
	"hash/crc32"
	"net/http"
	"strings"
	"time"

	"firn.io/firn/internal/authz"
)

// A browser gets the secret of its session in two halves. Scripts cannot read the cookie, but browsers send it to
// every port of a host. The key is kept by the console's script, where only its own origin finds it.
const (
	keyHeader = "Firn-Session-Key"
	// cookieDigits is how many hex digits of the secret are in the cookie: 128 bits.
	cookieDigits = 32
)

// cookieName differs by port and scheme, so that the consoles on one host do not sign each other out.
func cookieName(r *http.Request) string {
	return fmt.Sprintf("firn_session_%08x", crc32.ChecksumIEEE(fmt.Append(nil, r.Host, r.TLS != nil)))
}

func setCookie(w http.ResponseWriter, r *http.Request, value string, seconds int) {
	http.SetCookie(w, &http.Cookie{Name: cookieName(r), Value: value, Path: "/v1/", MaxAge: seconds, HttpOnly: true,
		SameSite: http.SameSiteStrictMode,
		Secure:   r.TLS != nil || strings.HasPrefix(r.Header.Get("Origin"), "https:")})
}

// handOut sets the cookie of a session, and returns its key.
func handOut(w http.ResponseWriter, r *http.Request, secret string, expires time.Time) (key string) {
	digits := strings.TrimPrefix(secret, authz.TokenPrefix)
	setCookie(w, r, digits[:cookieDigits], int(time.Until(expires).Seconds())+1)
	return digits[cookieDigits:]
}

// secretOf returns the secret of the session that r presents, or "". A proxy may have chosen another gateway, and
// another Host, for signing in: so any session's cookie will do that fits the key's checksum.
func secretOf(r *http.Request) string {
	key := r.Header.Get(keyHeader)
	for _, c := range r.Cookies() {
		if len(c.Value) == cookieDigits {
			if secret, err := authz.ParseToken(authz.TokenPrefix + c.Value + key); err == nil {
				return secret
			}
		}
	}
	return ""
}
