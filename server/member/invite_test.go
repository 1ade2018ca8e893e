package member

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"strings"
	"testing"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/control/grants"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// bareHost is a server without nodes and gateway.
type bareHost struct{ Host }

func (bareHost) Serving() error     { return nil }
func (bareHost) CheckInvite() error { return nil }
func (bareHost) Expose() error      { return nil }

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func ownLoopback() string { return fmt.Sprintf("127.78.%d.%d", rand.N(256), rand.N(256)) }

func startSingle(t *testing.T) *Member { return startWith(t, Formation{}) }

func startWith(t *testing.T, f Formation) *Member {
	m := must(Open(Config{Data: t.TempDir(), Address: ownLoopback(), Nodes: 1, CertLifetime: DefaultCertLifetime,
		Log: slog.New(slog.DiscardHandler), Stop: func(err error) { t.Error(err) }, Host: bareHost{}, Formation: f,
		Access: grants.New(slog.New(slog.DiscardHandler), func(authz.Event) {})}))
	t.Cleanup(func() { m.Close(context.Background()) })
	cluster := must(meta.InitCluster(t.Context(), must(m.Start(t.Context())), block.NewUUID()))
	t.Cleanup(m.cfg.Access.Start(m.store, cluster.ID, func() []string { return []string{m.cfg.Data} }))
	return m
}

func TestInvitationsThatGetInNowhere(t *testing.T) {
	t.Parallel()
	m, ctx := startSingle(t), t.Context()
	invite := func(role enroll.Role) enroll.Token { return must(m.invite(ctx, invitee{role: role}, "")) }
	old := invite(enroll.RoleServer)
	must(0, m.save(func(s *savedState) error {
		s.Invitations[0].Issued = time.Now().Add(-61 * time.Minute)
		return nil
	}))
	used := invite(enroll.RoleServer)
	first := joinRequest{Claim: "first", Addr: must(enroll.ParseAddress(ownLoopback()))}
	for range 2 { // as if the first answer was lost
		var a admission
		if err := used.Call(ctx, pathJoin, first, &a); err != nil || a.Self.Number != 2 || len(a.Roster.Servers) != 2 {
			t.Fatalf("%+v, %v", a.Roster, err)
		}
	}
	must(0, m.changeRoster(ctx, func(r *enroll.Roster) error { r.Servers = r.Servers[:1]; return nil }))
	if err := used.Call(ctx, pathJoin, first, new(admission)); !errors.Is(err, block.Denied) {
		t.Errorf("a removed server joins again: %v", err)
	}

	servers, clients, _ := m.state().issuers()
	for want, token := range map[string]enroll.Token{
		"expired":         old,
		"used already":    used,
		"for a client":    invite(enroll.RoleAdmin),
		"does not know":   enroll.NewToken(enroll.RoleServer, old.Addr, servers.Certificate()),
		"another cluster": enroll.NewToken(enroll.RoleServer, old.Addr, clients.Certificate()),
	} {
		q := joinRequest{Claim: "second", Addr: first.Addr}
		for _, path := range []string{pathCheck, pathJoin, enroll.PathEnroll, enroll.PathRefresh, pathHello,
			pathProbe} {
			err := token.Call(ctx, path, q, new(any))
			if err == nil || (path == pathCheck || path == pathJoin) && !strings.Contains(err.Error(), want) {
				t.Errorf("%s at %s: %v", want, path, err)
			}
		}
	}
	if r := m.state().Roster; len(r.Servers) != 1 {
		t.Errorf("%+v", r)
	}
}

// handshake returns what the server's side makes of a client.
func handshake(server, client *tls.Config) (tls.ConnectionState, error) {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	defer l.Close()
	c := tls.Client(must(net.Dial("tcp", l.Addr().String())), client)
	defer c.Close()
	s := tls.Server(must(l.Accept()), server)
	defer s.Close()
	theirs := make(chan error)
	go func() { theirs <- c.Handshake() }()
	err := errors.Join(s.Handshake(), <-theirs)
	return s.ConnectionState(), err
}

func TestWhatCertificatesOpen(t *testing.T) {
	t.Parallel()
	m := startSingle(t)
	addr := must(m.invite(t.Context(), invitee{role: enroll.RoleServer}, "")).Addr
	p := m.Ports()
	as := func(who enroll.Identity) *tls.Config {
		key, keyText, _ := certs.NewKey()
		pair := must(tls.X509KeyPair(must(m.issue(m.state(), who, key.Public(), time.Now())), keyText))
		return &tls.Config{RootCAs: p.Servers.Config().RootCAs, ServerName: addr.Host(), NextProtos: []string{"h2"},
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }}
	}
	for _, who := range []enroll.Identity{{Role: enroll.RoleAdmin, ID: "a"}, {Role: enroll.RoleAttach, ID: "b"},
		{Role: enroll.RoleServer, ID: "removed", Number: 1}} {
		for _, port := range []enroll.Port{enroll.PortEtcd, enroll.PortEtcdPeer} {
			c := must(tls.Dial("tcp", addr.At(port), as(who)))
			if _, err := c.Read(make([]byte, 1)); err == nil || !strings.Contains(err.Error(), "certificate") {
				t.Errorf("%v at the port for %s: %v", who, port, err)
			}
			c.Close()
		}
		if _, err := handshake(p.Servers.Config(), as(who)); err == nil {
			t.Errorf("%v reaches the nodes", who)
		}
		state, err := handshake(p.Anyone.Config(), as(who))
		if (err != nil) != (who.Role == enroll.RoleServer) {
			t.Errorf("%v at the API: %v", who, err)
		}
		if err == nil {
			got, _ := m.Recognize(state.VerifiedChains[0])
			if got.Builtin != "" || !got.Strict || got.Carried.Has(authz.Administer) != (who.Role == enroll.RoleAdmin) {
				t.Errorf("%v counts as %#v", who, got)
			}
		}
	}
	for _, skew := range []time.Duration{-time.Hour, time.Hour, -DefaultCertLifetime, DefaultCertLifetime + time.Hour} {
		server, client := p.Servers.Config().Clone(), as(enroll.Identity{Role: enroll.RoleServer, ID: "c", Number: 2})
		server.Time = func() time.Time { return time.Now().Add(skew) }
		_, err := handshake(server, client)
		if _, expired := errors.AsType[x509.CertificateInvalidError](err); expired != (skew > time.Hour) ||
			!expired && err != nil {
			t.Errorf("with a clock that differs by %v: %v", skew, err)
		}
	}
}
