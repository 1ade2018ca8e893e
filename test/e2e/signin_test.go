//go:build e2e || system || long

package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"strings"
	"testing"

	"firn.io/firn/internal/authz"
	"firn.io/firn/test/process"
)

// visitor speaks HTTP as the console's script does.
type visitor struct {
	t         *testing.T
	client    *http.Client
	base, key string
}

func newVisitor(t *testing.T, base string, trust *tls.Config) *visitor {
	jar, _ := cookiejar.New(nil) // never fails
	return &visitor{t: t, base: base, client: &http.Client{Jar: jar, Timeout: process.Patience,
		Transport: &http.Transport{TLSClientConfig: trust, DisableKeepAlives: true}}}
}

func signedIn(t *testing.T, link string, trust *tls.Config) *visitor {
	t.Helper()
	base, secret, _ := strings.Cut(strings.TrimSpace(link), "/console/#signin=")
	v := newVisitor(t, base, trust)
	var session struct{ Key string }
	if err := json.Unmarshal(v.presents(secret, 200, ""), &session); err != nil {
		t.Fatal(err)
	}
	v.key = session.Key
	return v
}

// secret joins the halves of the session.
func (v *visitor) secret() string {
	u, _ := url.Parse(v.base + "/v1/") // it has served for signing in
	return authz.TokenPrefix + v.client.Jar.Cookies(u)[0].Value + v.key
}

func (v *visitor) presents(secret string, status int, text string) []byte {
	v.t.Helper()
	return v.gets("POST /v1/session", fmt.Sprintf(`{"secret":%q}`, secret), status, text)
}

func (v *visitor) gets(line, body string, status int, text string) []byte {
	v.t.Helper()
	method, path, _ := strings.Cut(line, " ")
	r, err := http.NewRequestWithContext(v.t.Context(), method, v.base+path, strings.NewReader(body))
	if err != nil {
		v.t.Fatal(err)
	}
	r.Header = http.Header{"Firn-Session-Key": {v.key}, "Origin": {v.base}, "Content-Type": {"application/json"}}
	response, err := v.client.Do(r)
	if err != nil {
		v.t.Fatal(err)
	}
	defer response.Body.Close()
	got, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != status || !strings.Contains(string(got), text) {
		v.t.Fatalf("%s: %s %s (%v), want %d and %q", line, response.Status, got, err, status, text)
	}
	return got
}

func trustingFile(t *testing.T, path string) *tls.Config {
	pool := x509.NewCertPool()
	if text, err := os.ReadFile(path); err != nil || !pool.AppendCertsFromPEM(text) {
		t.Fatal(path, err)
	}
	return &tls.Config{RootCAs: pool}
}

func TestSignIn(t *testing.T) {
	t.Parallel()
	s, root := process.Up(t, t.TempDir(), "--volume", "other=1M"), newPerson(t)
	const create, db = "POST /v1/volumes", `{"name":"db","size_bytes":1048576}`
	stranger := newVisitor(t, "http://"+s.HTTP, nil)
	stranger.gets(create, db, 401, "firn console")
	stranger.gets("GET /v1/volumes", "", 401, "unauthenticated")
	stranger.presents("password", 400, "not a token")
	root.gets(s, "console --role member", 2, "no role for a session")
	root.gets(s, "console --expires 1y", 2, "30 days")

	link := s.Command("console")
	admin, viewer := signedIn(t, link, nil), signedIn(t, s.Command("console", "--role", "viewer"), nil)
	stranger.presents(link, 401, "used already")
	viewer.gets("GET /v1/session", "", 200, `"role":"viewer","may_change":false`)
	viewer.gets("GET /v1/volumes", "", 200, `"other"`)
	viewer.gets(create, db, 403, "limited to the role viewer")
	viewer.gets("POST /v1/grants", `{"grant":{"who":"x","role":"admin","pattern":"*"}}`, 403, "limited")
	viewer.gets("POST /v1/access/sign-in-links", "{}", 403, "cannot make another")
	admin.gets(create, db, 200, `"db"`)
	root.awaits(s, "audit", 0, "SignIn")

	team := signedIn(t, admin.base+"/console/#signin="+doorToken(s, "team", "owner", "team-*"), nil)
	team.gets("GET /v1/session", "", 200, `"name":"team","role":"owner","may_change":true,"may_administer":false`)
	team.gets("GET /v1/volumes/db", "", 403, "")
	s.Command("token", "rm", "team")
	team.gets("GET /v1/volumes", "", 401, "removed")

	s.Command("access", "mode", "enforce", "--yes")
	s.Kill()
	if log := s.Stderr.String(); strings.Contains(log, "firn_link_") || strings.Contains(log, admin.key) {
		t.Error("the log has a secret:\n", log)
	}
	s = s.Again()
	stranger.gets("GET /metrics", "", 200, "") // the local user is still found
	admin.gets("GET /v1/access", "", 200, "enforce")
	admin.gets("DELETE /v1/session", "", 200, "")
	admin.gets("GET /v1/session", "", 401, "")
	viewer.gets("GET /v1/session", "", 200, "")
	s.Command("console", "--sign-out-all")
	viewer.gets("GET /v1/volumes", "", 401, "has ended")
}

func TestHTTPSWithOwnCertificate(t *testing.T) {
	t.Parallel()
	dir := newAuthority(t).dir("server", "firn")
	s := process.Up(t, t.TempDir(), "--http-cert", dir+"/server-cert.pem", "--http-key", dir+"/server-key.pem")
	silent, err := net.Dial("tcp", s.HTTP)
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	for range 2 {
		v := signedIn(t, s.Command("console"), trustingFile(t, dir+"/ca-cert.pem"))
		if v.gets("GET /v1/volumes", "", 200, ""); v.base != "https://"+s.HTTP {
			t.Error(v.base)
		}
		if err := newAuthority(t).renew(dir, "server", "firn"); err != nil {
			t.Fatal(err)
		}
	}
	newVisitor(t, "http://"+s.HTTP, nil).gets("GET /healthz", "", 200, "ok")
}

// TestSessionAtAnotherGateway also has HTTPS with the certificate of --tls-cert, and loses etcd.
func TestSessionAtAnotherGateway(t *testing.T) {
	t.Parallel()
	dir, files := t.TempDir(), newAuthority(t).dir("server", "alice")
	etcd, url := process.Etcd(t, dir+"/etcd")
	flags, addr := tlsFlags(files), process.Addr(t)
	first := process.Gateway(t, url, dir, "a", append(flags, "--http", addr, "--advertise-http", "https://"+addr)...)
	second := process.Gateway(t, url, dir, "b", append(flags, "--http", process.Addr(t))...)
	v := signedIn(t, newPerson(t, flags...).gets(first, "console", 0, "https://"+addr+"/console/"),
		trustingFile(t, files+"/ca-cert.pem"))
	first.Kill()
	newPerson(t, flags...).awaits(second, "access ls", 0, "") // which brings its rules up to date
	etcd.Kill()
	v.base = "https://" + second.HTTP
	v.gets("GET /v1/session", "", 200, `"name":"alice"`)
	v.gets("GET /v1/health", "", 200, "etcd")
}

// TestSessionInvites also has HTTPS with the certificate that the first invitation gives a server.
func TestSessionInvites(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := process.Up(t, dir, "--address", fmt.Sprintf("127.79.%d.%d", rand.N(256), 1+rand.N(254)))
	const invite, server = "POST /v1/invitations", `{"role":"server"}`
	v := signedIn(t, s.Command("console"), nil)
	signedIn(t, v.base+"/console/#signin="+doorToken(s, "boss", "admin", "*"), nil).gets(invite, server, 403, "")
	var invitation struct{ Address string }
	if err := json.Unmarshal(v.gets(invite, server, 200, `"token"`), &invitation); err != nil {
		t.Fatal(err)
	}
	trust := trustingFile(t, dir+"/member/ca.pem")
	trust.ServerName, _, _ = strings.Cut(invitation.Address, ":")
	v.base, v.client.Transport = "https://"+s.HTTP, &http.Transport{TLSClientConfig: trust, DisableKeepAlives: true}
	v.gets("GET /v1/session", "", 200, `"role":"admin"`)
}
