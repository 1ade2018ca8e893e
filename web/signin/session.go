package signin

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

const (
	// maxSignInBytes bounds the body of a request to sign in.
	maxSignInBytes = 4 << 10
	// signInTime bounds reading that body, and signing in or out.
	signInTime = 30 * time.Second
	// catchUpTime is how long a session that this gateway does not know is looked for in etcd.
	catchUpTime = 3 * time.Second
)

// description is the answer of /v1/session.
type description struct {
	Key  string `json:"key,omitempty"`
	Name string `json:"name"`
	// Role is the strongest one that the caller has for any volume.
	Role          authz.Role `json:"role"`
	MayChange     bool       `json:"may_change"`
	MayAdminister bool       `json:"may_administer"`
	MayMonitor    bool       `json:"may_monitor"`
	Expires       string     `json:"expires"`
}

func describe(g *authz.Guard, who authz.Principal) description {
	d := description{Name: who.String(), MayMonitor: g.Allows(who, authz.Monitor, authz.Volume{}),
		Expires: who.Expires.UTC().Format(time.RFC3339)}
	for _, right := range []authz.Right{
		authz.Administer, authz.Manage, authz.Write, authz.BackUp, authz.Read, authz.See,
	} {
		if g.AllowsSome(who, right) {
			d.Role = right.Weakest()
			break
		}
	}
	d.MayChange, d.MayAdminister = d.Role.Has(authz.Manage), d.Role.Has(authz.Administer)
	return d
}

// holder returns whose session r presents. Its field Session is empty if the cluster has no such session.
func (b *backend) holder(r *http.Request, secret string) (who authz.Principal, err error) {
	if who = b.Guard().Policy().OfToken(secret, r.RemoteAddr); who.Session != "" {
		return who, nil
	}
	ctx, cancel := context.WithTimeout(r.Context(), catchUpTime)
	defer cancel()
	err = b.Sync(ctx) // another gateway may have made it a moment ago
	return b.Guard().Policy().OfToken(secret, r.RemoteAddr), err
}

// admit returns who sends r, or answers with a refusal.
func (b *backend) admit(w http.ResponseWriter, r *http.Request) (who authz.Principal, ok bool) {
	switch secret := secretOf(r); {
	case secret != "":
		if who, _ = b.holder(r, secret); who.Session == "" { // without etcd, the last rules count
			refuseStranger(w, authz.ErrSessionEnded.Error())
			return who, false
		}
	case hasBearer(r):
		who = b.Guard().Policy().OfBearer(r.Header.Get("Authorization"), r.RemoteAddr)
	default:
		refuseStranger(w, notSignedIn)
		return who, false
	}
	err := b.Guard().Policy().Valid(who, time.Now())
	if err != nil {
		b.Guard().Audit(authz.Event{Request: authz.Request{Who: who, Door: "api", Action: "REST"},
			Result: authz.Refused, Err: err})
		refuseStranger(w, err.Error())
	}
	return who, err == nil
}

func (b *backend) serveSession(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), signInTime)
	defer cancel()
	switch r = r.WithContext(ctx); r.Method {
	case http.MethodGet:
		if who, ok := b.admit(w, r); ok {
			answer(w, http.StatusOK, describe(b.Guard(), who))
		}
	case http.MethodPost:
		b.signIn(w, r)
	case http.MethodDelete:
		b.signOut(w, r)
	default:
		w.Header().Set("Allow", "GET, POST, DELETE")
		refuse(w, http.StatusMethodNotAllowed, "invalid", "/v1/session takes GET, POST and DELETE")
	}
}

func (b *backend) signIn(w http.ResponseWriter, r *http.Request) {
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(signInTime)) // fails only without a connection
	var body struct{ Secret string }
	if json.NewDecoder(http.MaxBytesReader(w, r.Body, maxSignInBytes)).Decode(&body) != nil {
		refuse(w, http.StatusBadRequest, "invalid", `send {"secret": ...} with a token, or with a link of firn console`)
		return
	}
	secret, err := b.SignIn(r.Context(), body.Secret, r.RemoteAddr)
	if err != nil {
		fail(w, err)
		return
	}
	who := b.Guard().Policy().OfToken(secret, r.RemoteAddr)
	d := describe(b.Guard(), who)
	d.Key = handOut(w, r, secret, who.Expires)
	answer(w, http.StatusOK, d)
}

// signOut takes the cookie away even if the cluster cannot end the session.
func (b *backend) signOut(w http.ResponseWriter, r *http.Request) {
	setCookie(w, r, "", -1)
	if secret := secretOf(r); secret != "" {
		who, err := b.holder(r, secret)
		if who.Session != "" {
			err = b.SignOut(r.Context(), who)
		}
		if err != nil {
			fail(w, block.Wrap(block.Unavailable, err, "this browser is signed out, but the cluster has not noted it"))
			return
		}
	}
	answer(w, http.StatusOK, struct{}{})
}

func fail(w http.ResponseWriter, err error) {
	switch {
	case errors.Is(err, block.Denied):
		refuseStranger(w, err.Error())
	case errors.Is(err, block.Invalid):
		refuse(w, http.StatusBadRequest, "invalid", err.Error())
	default:
		refuse(w, http.StatusServiceUnavailable, "unavailable", err.Error())
	}
}
