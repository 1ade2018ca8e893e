package signin

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// oneSession is a cluster with a session that the guard learns of only by Sync, and that cannot be ended.
type oneSession struct {
	guard  *authz.Guard
	secret string
}

func (s oneSession) Guard() *authz.Guard { return s.guard }

func (s oneSession) Sync(context.Context) error {
	s.guard.Set(authz.Rules{Sessions: []authz.Session{
		{Fingerprint: authz.Fingerprint([]byte(s.secret)), Expires: time.Now().AddDate(1, 0, 0)}}})
	return nil
}

func (s oneSession) SignIn(context.Context, string, string) (string, error) {
	return "", block.Errorf(block.Denied, "no")
}

func (s oneSession) SignOut(context.Context, authz.Principal) error {
	return block.Errorf(block.Unavailable, "no etcd")
}

func openDoor() (_ *Door, secret string) {
	echo := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, r.Header.Get("Authorization"))
	})
	d, s := &Door{Console: echo, HasTLS: func() bool { return true }, Origin: "https://proxy"},
		oneSession{authz.Unguarded(), authz.NewToken()}
	d.Open(s, echo)
	return d, s.secret
}

// send makes a request of a browser on another machine, with a session. headers are names and values.
func send(d *Door, secret, line string, headers ...string) *httptest.ResponseRecorder {
	method, url, _ := strings.Cut(line, " ")
	r, given, w := httptest.NewRequest(method, url, nil), httptest.NewRecorder(), httptest.NewRecorder()
	r.Header.Set(keyHeader, handOut(given, r, secret, time.Now()))
	r.AddCookie(&http.Cookie{Name: "firn_session_other", Value: strings.Repeat("0", cookieDigits)})
	r.AddCookie(given.Result().Cookies()[0])
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	d.ServeHTTP(w, r)
	return w
}

func TestWhoGetsThrough(t *testing.T) {
	for _, c := range []struct {
		header, value string
		want          int
	}{
		{"Origin", "https://gw:7480", 200},
		{"Origin", "https://proxy", 200},
		{"Sec-Fetch-Site", "same-origin", 200},
		{"Authorization", "Basic Zm9yOnByb3h5", 200},
		{"Origin", "https://gw:3000", 403},
		{"Origin", "http://gw:7480", 403},
		{"Origin", "null", 403},
		{"Sec-Fetch-Site", "same-site", 403},
		{"Sec-Fetch-Site", "cross-site", 403},
		{keyHeader, "", 401},
		{"Cookie", "", 401},
	} {
		for _, method := range []string{"GET", "POST"} {
			d, secret := openDoor()
			w := send(d, secret, method+" https://gw:7480/v1/volumes", c.header, c.value)
			if w.Code != c.want || (w.Body.String() == "Bearer "+secret) != (c.want == 200) {
				t.Errorf("%s with %v: %d %s", method, c, w.Code, w.Body)
			}
		}
	}
}

func TestPlainHTTPFromAnotherMachine(t *testing.T) {
	d, secret := openDoor()
	expect := func(line string, status int, text string) {
		t.Helper()
		if w := send(d, secret, line); w.Code != status || !strings.Contains(w.Body.String(), text) {
			t.Errorf("%s: %d %s", line, w.Code, w.Body)
		}
	}
	expect("GET http://gw:7480/console/", 307, "https://gw:7480/console/")
	expect("POST http://gw:7480/v1/session", 403, "use https://")
	d.HasTLS = func() bool { return false }
	expect("GET http://gw:7480/console/", 403, "--http-cert")
	expect("GET http://gw:7480/v1/volumes", 403, "--http-cert")
	d.Insecure = true
	expect("GET http://gw:7480/v1/volumes", 200, secret)
	d.opened.Store(nil)
	expect("GET http://gw:7480/v1/volumes", 503, "starting")
	expect("GET http://gw:7480/console/", 200, "")
}

func TestSignOutWithoutEtcd(t *testing.T) {
	d, secret := openDoor()
	w := send(d, secret, "DELETE https://gw/v1/session")
	if c := w.Result().Cookies()[0]; w.Code != 503 || c.MaxAge >= 0 || !c.HttpOnly || !c.Secure ||
		c.SameSite != http.SameSiteStrictMode {
		t.Error(w.Code, c)
	}
}

func FuzzStranger(f *testing.F) {
	digits := strings.TrimPrefix(authz.NewToken(), authz.TokenPrefix)
	f.Add("a="+digits[:cookieDigits], digits[cookieDigits:], "", `{"secret":"x"}`)
	f.Add("=;", "", "Bearer", `[`)
	d, _ := openDoor()
	f.Fuzz(func(t *testing.T, cookie, key, authorization, body string) {
		for _, path := range []string{"session", "volumes"} {
			r, w := httptest.NewRequest("POST", "https://gw/v1/"+path, strings.NewReader(body)), httptest.NewRecorder()
			r.Header = http.Header{"Cookie": {cookie}, keyHeader: {key}, "Authorization": {authorization}}
			if d.ServeHTTP(w, r); w.Code != 400 && w.Code != 401 {
				t.Error(path, w.Code)
			}
		}
	})
}
