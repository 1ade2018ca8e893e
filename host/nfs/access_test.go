package nfs

import (
	"context"
	"errors"
	"net"
	"slices"
	"testing"

	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// guardedServer answers a host that may write with "w", and one that may only read with "r".
type guardedServer struct {
	*testServer
	host *serverSet
	who  string
	id   uint64
}

func newGuardedServer(t *testing.T) *guardedServer {
	ours, _ := newCertificates(t)
	s := &guardedServer{testServer: newTestServer(t, "home", "w", ours),
		who: authz.Fingerprint(ours.Config().Certificates[0].Leaf.Raw), id: 1}
	s.host = &serverSet{addrs: []string{s.addr}, certificates: ours}
	backends := map[bool]string{true: s.nfs, false: newTestServer(t, "home", "r", nil).nfs}
	ctx, end := context.WithCancelCause(t.Context())
	s.begin(&nfsdRun{ctx: ctx, end: end, id: s.id, top: t.TempDir(),
		dial: func(writable bool) (net.Conn, error) { return net.Dial("tcp", backends[writable]) }})
	return s
}

func (s *guardedServer) grant(mode authz.Mode, role authz.Role, revoked ...string) {
	s.gate.learn(&api.FileRules{Mode: string(mode), Grants: []*api.Grant{{Who: s.who, Role: string(role)}},
		Revoked: revoked})
}

func (s *guardedServer) mount(t *testing.T, want string) net.Conn {
	t.Helper()
	conn, _, err := s.host.greet(t.Context(), s.addr, controlRequest{Run: s.id})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	conn.Write(fragment(lastFragment, nil))
	expect(t, conn, want)
	return conn
}

func (s *guardedServer) logged(result authz.Result) bool {
	events, reported := s.gate.pending()
	reported()
	return slices.ContainsFunc(events,
		func(e *api.FileEvent) bool { return e.Result == string(result) && e.Who == s.who })
}

func TestHostsByRole(t *testing.T) {
	for role, want := range map[authz.Role]string{"": "", authz.Viewer: "", authz.Reader: "r", authz.Backup: "r",
		authz.User: "w", authz.Owner: "w", authz.Admin: "w", authz.Member: "w"} {
		s := newGuardedServer(t)
		s.grant(authz.Enforce, role)
		s.mount(t, want).Close()
		if s.logged(authz.Refused) != (want == "") {
			t.Errorf("%q: the audit log is wrong", role)
		}
		for _, req := range []controlRequest{{Make: "d"}, {Remove: "d", Run: s.id, ReadOnly: true}} {
			if r := must(s.host.call(t.Context(), s.addr, req)); r.Done != (want == "w") {
				t.Errorf("%q, %+v: %+v", role, req, r)
			}
		}
		for req, refused := range map[controlRequest]bool{{}: role == "", {WillMount: true}: want == ""} {
			if err := s.host.survey(t.Context(), "home", req).unserved(); errors.Is(err, block.Denied) != refused {
				t.Errorf("%q, %+v: %v", role, req, err)
			}
		}
		s.grant(authz.Report, role)
		s.mount(t, "w")
		if s.logged(authz.WouldRefuse) != (want != "w") {
			t.Errorf("%q: the report is wrong", role)
		}
	}
}

func TestMountsFollowTheirRights(t *testing.T) {
	s := newGuardedServer(t)
	conn := s.mount(t, "w")
	s.grant(authz.Enforce, authz.Reader)
	expect(t, conn, "")
	conn = s.mount(t, "r")
	s.grant(authz.Enforce, authz.User)
	expect(t, conn, "")
	conn = s.mount(t, "w")
	s.grant(authz.Open, authz.User, s.who)
	expect(t, conn, "")
	s.gate.learn(nil)
	s.mount(t, "")
	s.grant(authz.Open, authz.User)
	conn = s.mount(t, "w")
	s.gate.shut()
	expect(t, conn, "")
}

func TestClosedFileSystemStaysClosedWithoutTheAPI(t *testing.T) {
	dir, last := t.TempDir(), newGuardedServer(t)
	for _, want := range []string{"w", "", "w"} {
		last.grant(map[string]authz.Mode{"w": authz.Report, "": authz.Enforce}[want], authz.User)
		must(0, last.gate.remember(dir))
		next := newGuardedServer(t)
		next.gate.learn(nil) // the answer of an older gateway
		must(0, next.gate.remember(dir))
		next.gate.recall(dir)
		next.mount(t, want)
		next.grant(authz.Enforce, authz.User)
		next.mount(t, "w")
	}
}
