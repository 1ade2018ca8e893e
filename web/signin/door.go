// Package signin stands before the console and the REST API. It refuses requests from other origins and secrets that
// travel in the clear, serves /v1/session, and passes a browser's session on as a bearer token.
package signin

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"sync/atomic"

	"firn.io/firn/internal/address"
	"firn.io/firn/internal/authz"
)

// Sessions is where a cluster keeps its sessions.
type Sessions interface {
	Guard() *authz.Guard
	// Sync gives the guard the changes that were made at other gateways.
	Sync(ctx context.Context) error
	// SignIn exchanges a token or the secret of a link for the secret of a session.
	SignIn(ctx context.Context, proof, from string) (string, error)
	SignOut(ctx context.Context, who authz.Principal) error
}

// Door is the handler of /console/ and /v1/.
type Door struct {
	// Console serves the console's files, which hold no secret.
	Console http.Handler
	// HasTLS reports whether the listener speaks HTTPS too.
	HasTLS func() bool
	// Insecure accepts plain HTTP from other machines.
	Insecure bool
	// Origin, unless it is empty, counts as the console's own. It is for proxies that change the header Host.
	Origin string

	opened atomic.Pointer[backend]
}

type backend struct {
	Sessions
	api http.Handler
}

// Open begins to serve /v1/. Until then, it answers that the gateway is starting.
func (d *Door) Open(sessions Sessions, api http.Handler) { d.opened.Store(&backend{sessions, api}) }

// ServeHTTP implements http.Handler.
func (d *Door) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h.Set("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'") // the console's page has its own
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "same-origin")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	exposed := r.TLS == nil && !d.Insecure && !address.IsLoopback(r.RemoteAddr)
	switch {
	case strings.HasPrefix(r.URL.Path, "/v1/"):
		d.serveAPI(w, r, exposed)
	case !exposed:
		d.Console.ServeHTTP(w, r)
	case d.HasTLS():
		http.Redirect(w, r, "https://"+r.Host+r.URL.RequestURI(), http.StatusTemporaryRedirect)
	default:
		http.Error(w, d.whyNotPlain(), http.StatusForbidden)
	}
}

func (d *Door) whyNotPlain() string {
	const why = "the console and the REST API take no plain HTTP from other machines, since others could read the secrets: "
	if d.HasTLS() {
		return why + "use https:// with the same port"
	}
	return why + "use a tunnel of ssh, or start the gateway with --http-cert and --http-key"
}

func (d *Door) serveAPI(w http.ResponseWriter, r *http.Request, exposed bool) {
	w.Header().Set("Cache-Control", "no-store")
	switch b := d.opened.Load(); {
	case b == nil:
		refuse(w, http.StatusServiceUnavailable, "unavailable",
			"the gateway is starting: /readyz says what it waits for")
	case r.URL.Path == "/v1/openapi.json":
		b.api.ServeHTTP(w, r)
	case exposed:
		refuse(w, http.StatusForbidden, "denied", d.whyNotPlain())
	case d.foreign(r):
		refuse(w, http.StatusForbidden, "denied",
			"requests from pages of other origins are refused: if this is the console behind a proxy, give the gateway the proxy's URL with --advertise-http")
	case r.URL.Path == "/v1/session":
		b.serveSession(w, r)
	default:
		if _, ok := b.admit(w, r); !ok {
			return
		}
		if secret := secretOf(r); secret != "" {
			r = r.Clone(r.Context())
			r.Header.Set("Authorization", "Bearer "+secret)
		}
		b.api.ServeHTTP(w, r)
	}
}

// foreign reports whether a page of another origin has made a browser send r. Unlike http.CrossOriginProtection, it
// makes no exception for reading.
func (d *Door) foreign(r *http.Request) bool {
	if site := r.Header.Get("Sec-Fetch-Site"); site != "" {
		return site != "same-origin" && site != "none"
	}
	origin := r.Header.Get("Origin")
	return origin != "" && origin != d.Origin && origin != "https://"+r.Host &&
		(r.TLS != nil || origin != "http://"+r.Host)
}

func hasBearer(r *http.Request) bool {
	scheme, _, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	return strings.EqualFold(scheme, "Bearer")
}

const notSignedIn = "this needs a token or a session: send the header `Authorization: Bearer TOKEN`, or open the link that `firn console` prints"

func refuseStranger(w http.ResponseWriter, message string) {
	w.Header().Set("WWW-Authenticate", "Bearer")
	refuse(w, http.StatusUnauthorized, "unauthenticated", message)
}

func refuse(w http.ResponseWriter, status int, code, message string) {
	answer(w, status, map[string]string{"code": code, "message": message})
}

func answer(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body) // fails only if the client has left
}
