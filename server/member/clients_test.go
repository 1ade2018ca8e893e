package member

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

func TestClientsHaveWhatTheyWereInvitedWith(t *testing.T) {
	t.Parallel()
	m, ctx := startSingle(t), t.Context()
	guard := m.cfg.Access.Guard()
	guard.Recognize(m.Recognize)
	invite := func(r *api.InviteRequest) (enroll.Token, error) { return m.invite(ctx, must(parseInvitee(r)), "") }
	join := func(r *api.InviteRequest) *enroll.Holder {
		dir := t.TempDir()
		must(enroll.Join(ctx, dir, must(invite(r))))
		return must(enroll.Hold(dir))
	}
	principal := func(h *enroll.Holder) authz.Principal {
		config := h.Certificates().Config().Clone()
		config.ServerName = m.Self().Addr.Host()
		state := must(handshake(m.Ports().Anyone.Config(), config))
		who := guard.OfTLS(&state, "")
		if atFiles, _ := h.Recognize(state.VerifiedChains[0]); !slices.Equal(atFiles.Names, who.Names) {
			t.Errorf("a file server takes %v for %v", who, atFiles)
		}
		return who
	}
	for _, c := range []struct {
		role, grant, pattern string
		own, others          authz.Role
	}{
		{"attach", "", "", authz.User, authz.User}, {"admin", "", "", authz.Admin, authz.Admin},
		{"attach", "none", "", "", ""}, {"attach", "viewer", "", authz.Viewer, authz.Viewer},
		{"attach", "read", "a-*", authz.Reader, ""}, {"attach", "use", "a-*", authz.User, ""},
		{"attach", "backup", "a-*", authz.Backup, ""}, {"attach", "owner", "a-*", authz.Owner, ""},
	} {
		who := principal(join(&api.InviteRequest{Role: c.role, Grant: c.grant, Pattern: c.pattern}))
		for _, right := range []authz.Right{authz.See, authz.Read, authz.Write, authz.BackUp, authz.Manage,
			authz.Monitor, authz.Administer, authz.Replicate} {
			for volume, role := range map[string]authz.Role{"a-1": c.own, "b-1": c.others} {
				if got := guard.Allows(who, right, authz.Volume{Name: volume}); got != role.Has(right) {
					t.Errorf("%+v: %s %s: %v", c, right, volume, got)
				}
			}
		}
	}
	if mode := guard.Policy().Rules().Mode; mode != authz.Report {
		t.Errorf("the mode is %s", mode)
	}

	named := &api.InviteRequest{Role: "attach", Name: "web1", Grant: "use"}
	replaced := must(invite(named))
	first := join(named)
	if _, err := enroll.Join(ctx, t.TempDir(), replaced); !errors.Is(err, block.Denied) {
		t.Errorf("an earlier invitation for the name: %v", err)
	}
	if _, err := invite(named); !errors.Is(err, block.Exists) {
		t.Errorf("a name that is taken: %v", err)
	}
	who := principal(must(first.Derive(ctx, t.TempDir())))
	if who.String() != "web1" || !slices.Equal(who.Names, principal(first).Names) || who.Carried != "" {
		t.Errorf("after a renewal: %+v", who)
	}
	must(0, m.cfg.Access.Put(ctx, meta.RevokedEntry(who.Names[1])))
	if _, err := first.Derive(ctx, t.TempDir()); !errors.Is(err, block.Denied) {
		t.Errorf("a revoked client renews: %v", err)
	}
	if next := principal(join(named)); !guard.Allows(next, authz.Write, authz.Volume{}) ||
		guard.Allows(who, authz.See, authz.Volume{}) {
		t.Errorf("%+v does not replace %+v", next, who)
	}
	must(0, m.listClients(ctx))
	for _, c := range []struct {
		after time.Duration
		want  int
	}{{0, 10}, {2 * DefaultCertLifetime, 0}} {
		must(0, meta.ForgetClients(ctx, m.store, time.Now().Add(c.after)))
		if got := must(meta.ListClients(ctx, m.store, time.Now())); len(got) != c.want {
			t.Errorf("after %v: %+v", c.after, got)
		}
	}
}

func TestOnlyTheServersAuthorityMakesMembers(t *testing.T) {
	t.Parallel()
	m := startSingle(t)
	must(m.invite(t.Context(), invitee{role: enroll.RoleServer}, ""))
	guard := m.cfg.Access.Guard()
	guard.Recognize(m.Recognize)
	servers, clients, _ := m.state().issuers()
	namesake := must(certs.ParseIssuer(must(certs.NewAuthority(servers.Certificate().Subject.CommonName))))
	for _, issuer := range []*certs.Issuer{servers, clients, namesake} {
		for _, id := range []string{m.Self().ID, "removed"} {
			key, keyText, _ := certs.NewKey()
			pair := must(tls.X509KeyPair(must(issuer.Issue(certs.Subject{Name: "server-1", Key: key.Public(),
				URI:     enroll.Identity{Role: enroll.RoleServer, ID: id, Number: 1}.URI(),
				Expires: time.Now()})), keyText))
			who := guard.OfTLS(
				&tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{pair.Leaf, issuer.Certificate()}}}, "")
			if (who.Builtin == authz.Member) != (issuer == servers && id != "removed") || who.Carried != "" {
				t.Errorf("%s from %s: %+v", id, issuer.Certificate().Subject, who)
			}
		}
	}
}

func TestInvitationsWithBadInput(t *testing.T) {
	for want, r := range map[string]*api.InviteRequest{
		"need --client":     {Grant: "use"},
		"either":            {Role: "admin", Grant: "use"},
		"needs a role":      {Role: "attach", Pattern: "a-*"},
		"only servers":      {Role: "attach", Grant: "member"},
		"there is no role":  {Role: "attach", Grant: "boss"},
		"the whole cluster": {Role: "attach", Grant: "admin", Pattern: "a-*"},
		"a host name":       {Role: "attach", Name: "user:root"},
		"itself":            {Role: "attach", Name: enroll.ClientName(digest("another"))},
	} {
		if _, err := parseInvitee(r); !errors.Is(err, block.Invalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v, want %q", r, err, want)
		}
	}
}
