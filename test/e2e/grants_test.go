//go:build e2e || system || long

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/cluster/meta/metatest"
	"firn.io/firn/test/faultproxy"
	"firn.io/firn/test/process"
)

// person runs commands with a home folder and flags of their own.
type person struct {
	t     *testing.T
	home  string
	flags []string
}

func newPerson(t *testing.T, flags ...string) person { return person{t, t.TempDir(), flags} }

func (p person) try(at *process.Role, line string) process.Result {
	p.t.Helper()
	return process.Try(p.t, "env", slices.Concat([]string{"XDG_CONFIG_HOME=" + p.home, process.Firn},
		strings.Fields(line), []string{"--api", at.API}, p.flags)...)
}

// gets runs a command that must end with exit and print text. It returns the standard output.
func (p person) gets(at *process.Role, line string, exit int, text string) string {
	p.t.Helper()
	r := p.try(at, line)
	if r.Exit != exit || !strings.Contains(r.Stdout+r.Stderr, text) {
		p.t.Fatalf("firn %s: exit %d, want %d and %q:\n%s%s", line, r.Exit, exit, text, r.Stdout, r.Stderr)
	}
	return r.Stdout
}

func (p person) awaits(at *process.Role, line string, exit int, text string) {
	p.t.Helper()
	process.UntilSeen(p.t, "firn "+line+" to say "+text, func() (any, bool) {
		r := p.try(at, line)
		return r, r.Exit == exit && strings.Contains(r.Stdout+r.Stderr, text)
	})
}

// issues creates a token, and returns the flag that presents it.
func (p person) issues(at *process.Role, args string) string {
	p.t.Helper()
	path := filepath.Join(p.t.TempDir(), "token")
	if err := os.WriteFile(path, []byte(p.gets(at, "token create "+args, 0, "")+"\r\n"), 0o600); err != nil {
		p.t.Fatal(err)
	}
	return "--token-file=" + path
}

func TestGrantsTokensAndLogin(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s, root, team := process.Up(t, dir, "--volume", "other=1M"), newPerson(t), newPerson(t)
	root.awaits(s, "health", 0, "firn access mode report")
	brief := newPerson(t, root.issues(s, "brief --expires 1s"))
	root.gets(s, "access grant team owner team-*", 0, "no volume matches")
	root.gets(s, "access grant team owner *-db", 2, "can match no volume")
	team.gets(s, "login "+root.issues(s, "team"), 0, "logged in as team")
	if info, err := os.Stat(team.home + "/firn/logins.json"); err != nil || info.Mode().Perm() != 0o600 {
		t.Error(info, err)
	}
	team.gets(s, "volume create team-db 1M", 0, "")
	team.gets(s, "volume create db 1M", 12, "")
	team.gets(s, "access check team write other", 12, "firn access grant team use other")
	team.gets(s, "access check host write other", 12, "role admin")
	root.gets(s, "access check user:root administer", 0, "without a grant")
	root.gets(s, "access revoke user:root", 2, "cannot be revoked")

	id := func(name string) string {
		var v struct{ ID string }
		if err := json.Unmarshal([]byte(root.gets(s, "volume show --json "+name, 0, "")), &v); err != nil {
			t.Fatal(err)
		}
		return v.ID
	}
	own := id("team-db")
	for _, beyond := range []string{"host use " + id("other"), "host owner " + own, "host use team-*",
		"anonymous use " + own} {
		team.gets(s, "access grant "+beyond, 12, "")
	}
	root.gets(s, "access revoke host", 0, "")
	team.gets(s, "access grant host use "+own, 0, "stays revoked")
	team.gets(s, "access revoke host --undo", 12, "")
	root.gets(s, "access check host write team-db", 12, "revoked")
	root.gets(s, "access revoke host --undo", 0, "")
	root.gets(s, "access check host write team-db", 0, own)
	team.gets(s, "access revoke host use "+own, 0, "")

	boss := newPerson(t, root.issues(s, "boss"))
	root.gets(s, "access grant boss admin", 0, "")
	boss.gets(s, "access mode enforce", 0, "")
	for _, line := range []string{"access revoke boss", "access revoke boss admin", "token rm boss"} {
		boss.gets(s, line, 2, "last admin")
	}
	boss.gets(s, "token rm boss --force", 0, "")
	brief.awaits(s, "volume ls", 12, "expired")

	// Without its etcd, the server is as closed as before. Another cluster at its address gets no saved token.
	s.Kill()
	if err := os.RemoveAll(dir + "/etcd"); err != nil {
		t.Fatal(err)
	}
	s = s.Again()
	boss.gets(s, "volume ls", 12, "was removed")
	team.gets(s, "access check team manage team-x", 0, "owner")
	team.gets(s, "access mode", 12, "")
	root.gets(s, "access mode", 0, "enforce")
	s.Kill()
	s = s.As(process.Firn, "--data", t.TempDir())
	team.gets(s, "access mode", 0, "open")
	team.gets(s, "logout", 0, "logged out")
	team.gets(s, "logout", 0, "no token")
}

func TestGrantsWhenEtcdIsAwayOrRestored(t *testing.T) {
	t.Parallel()
	dir, etcd, ca := t.TempDir(), metatest.StartEtcd(t), newAuthority(t)
	proxy, err := faultproxy.New(strings.TrimPrefix(etcd.Endpoint, "http://"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(proxy.Close)
	files := ca.dir("server", "firn")
	tls, trust := tlsFlags(files), "--tls-ca="+files+"/ca-cert.pem"
	node := process.Node(t, etcd.Endpoint, 1, append(tls, "--disk", dir+"/node=1G")...)
	near := process.Gateway(t, etcd.Endpoint, dir, "near", tls...)
	far := process.Gateway(t, "http://"+proxy.Addr(), dir, "far", tls...)
	admin := newPerson(t, tls...)
	a, b := newPerson(t, trust, admin.issues(near, "a")), newPerson(t, trust, admin.issues(near, "b"))
	admin.gets(near, "access grant a viewer", 0, "")
	admin.gets(near, "access grant b viewer", 0, "")
	admin.gets(near, "access mode report", 0, "")
	ops := newPerson(t, tlsFlags(ca.dir("server", "ops"))...)
	ops.gets(near, "access mode enforce", 2, "lock you out")
	admin.awaits(near, "access mode", 0, "firn access grant ops admin '*'")
	etcd.Kill()
	restore := etcd.Backup(t)
	etcd.Restart(t)
	admin.awaits(near, "access grant firn member", 0, "")
	admin.awaits(near, "access mode enforce", 0, "")
	admin.awaits(far, "access mode", 0, "enforce")

	proxy.Set(faultproxy.Refuse, 0)
	proxy.Cut()
	admin.gets(near, "access revoke a", 0, "")
	admin.gets(near, "token rm b", 0, "")
	a.gets(near, "login", 12, "revoked")
	a.gets(far, "login", 0, "logged in as a")
	a.gets(far, "access mode open", 12, "")
	proxy.Set(faultproxy.Pass, 0)
	a.awaits(far, "login", 12, "revoked")

	// Only the node's disk is left to tell a new gateway.
	process.Until(t, "the node's copy", func() bool {
		names, _ := filepath.Glob(dir + "/node/access-*.json")
		text, _ := os.ReadFile(strings.Join(names, ""))
		return strings.Contains(string(text), `"gone"`)
	})
	for _, p := range []*process.Role{near, far, node} {
		p.Kill()
	}
	etcd.Kill()
	restore()
	etcd.Restart(t)
	node.Again()
	fresh := process.Gateway(t, etcd.Endpoint, dir, "fresh", tls...)
	admin.awaits(fresh, "access mode", 0, "enforce")
	a.gets(fresh, "login", 12, "revoked")
	b.gets(fresh, "login", 12, "was removed")
}
