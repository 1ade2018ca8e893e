package member

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
)

// offlineServers returns three members without ports and tasks, which know each other's clocks.
func offlineServers(t *testing.T) (a, b, c *Member) {
	shared := admission{ServersCA: must(certs.NewAuthority("s")), ClientsCA: must(certs.NewAuthority("c"))}
	for i, id := range []string{"a", "b", "c"} {
		shared.Roster.Servers = append(shared.Roster.Servers,
			enroll.Server{Number: uint32(i + 1), ID: id, Nodes: 1, Addr: "127.0.0.1:7440"})
	}
	var all []*Member
	for _, shared.Self = range shared.Roster.Servers {
		m := must(Open(Config{Data: t.TempDir(), Nodes: 1, CertLifetime: DefaultCertLifetime,
			Log: slog.New(slog.DiscardHandler), Stop: func(error) {}, Host: bareHost{}}))
		must(0, m.save(func(s *savedState) error { s.admit(shared); return nil }))
		must(0, m.writeProfile())
		all = append(all, m)
	}
	runTogether(all...)
	return all[0], all[1], all[2]
}

func (m *Member) receive(h hello) hello {
	return must(m.answerHello(m.life, enroll.Identity{Role: enroll.RoleServer, ID: h.ID}, h))
}

func exchange(from, to *Member) {
	mine := from.addressed(from.hello(), to.Self().ID)
	from.noteAnswer(mine, to.receive(mine), nil)
}

func runTogether(all ...*Member) {
	for _, raise := range []bool{true, false} {
		for i, m := range all {
			for _, other := range all[:i] {
				exchange(m, other)
			}
		}
		for _, m := range all {
			must(0, m.storeClocks(raise))
		}
	}
}

func copyOf(t *testing.T, m *Member) *Member {
	cfg := m.cfg
	cfg.Data = t.TempDir()
	must(0, os.CopyFS(cfg.Data, os.DirFS(m.cfg.Data)))
	return must(Open(cfg))
}

// letsVote reports whether m's node and etcd would connect to other.
func letsVote(m, other *Member) bool {
	chains := [][]*x509.Certificate{{other.ownCertificate()}}
	return m.admitChecked(tls.ConnectionState{VerifiedChains: chains}) == nil
}

func TestOldCopyNeverVotes(t *testing.T) {
	for _, copyCalls := range []bool{false, true} {
		a, b, c := offlineServers(t)
		old := copyOf(t, b)
		runTogether(b, c)
		for range 3 { // with a server that cannot tell
			runTogether(a, old)
			old = must(Open(old.cfg))
		}
		c = must(Open(c.cfg))
		if letsVote(c, old) || letsVote(old, c) {
			t.Fatal("the copy votes before any greeting")
		}
		if copyCalls {
			exchange(old, c)
		} else {
			exchange(c, old)
		}
		if _, err := Open(old.cfg); letsVote(c, old) || letsVote(old, c) || !errors.Is(err, block.Denied) {
			t.Fatalf("the copy votes after a greeting, or starts again: %v", err)
		}
		if p := c.servers()[1].causes(); len(p) != 1 || p[0].Code != api.ProblemServerOldCopy {
			t.Errorf("health: %v", p)
		}
		if exchange(b, c); !letsVote(c, b) || c.servers()[1].causes() != nil {
			t.Error("the original is refused")
		}
	}
}

// restartTogether lets servers run that have lost touch with all others.
func restartTogether(all ...*Member) {
	for _, m := range all {
		m.peers.all = nil
		m.current.Store(must(Open(m.cfg)).state())
	}
	runTogether(all...)
}

func TestServerThatRanWithACopyStaysApart(t *testing.T) {
	for _, caughtUp := range []bool{false, true} {
		a, b, c := offlineServers(t)
		old := copyOf(t, b)
		restartTogether(a, b)
		if caughtUp {
			restartTogether(a, c)
		}
		restartTogether(old, c)
		for range 2 {
			restartTogether(a, c)
			if letsVote(a, c) != caughtUp || letsVote(c, a) != caughtUp || (a.servers()[2].causes() == nil) != caughtUp {
				t.Fatalf("caught up: %v; they connect: %v", caughtUp, letsVote(a, c))
			}
		}
	}
}

func TestServersThatTakeTurnsConnect(t *testing.T) {
	a, b, c := offlineServers(t)
	for i, two := range [][]*Member{{a, b}, {b, c}, {a, c}, {a, b}, {a, c}, {a, b}, {b, c}, {a, b}, {a, c}} {
		if restartTogether(two...); !letsVote(two[0], two[1]) || !letsVote(two[1], two[0]) {
			t.Fatalf("turn %d: they refuse each other", i)
		}
	}
}

func TestOriginalIsNoCopy(t *testing.T) {
	a, b, c := offlineServers(t)
	late := a.addressed(a.hello(), "b")
	a, b = must(Open(a.cfg)), must(Open(b.cfg))
	runTogether(a, b)
	b.receive(late)
	c.receive(a.addressed(a.hello(), "b")) // it has taken over that address
	runTogether(a, b, c)
	for _, m := range []*Member{a, b, c} {
		if why := m.state().Removed; why != "" || !letsVote(m, a) {
			t.Errorf("%s refuses server-1, or %q", m.Self(), why)
		}
	}
}

func TestDamagedStateFile(t *testing.T) {
	a, b, _ := offlineServers(t)
	path := filepath.Join(b.dir, stateFile)
	old := string(must(os.ReadFile(path)))
	for _, text := range []string{"", "{}", old[:99], old} {
		runTogether(a, b)
		must(0, os.WriteFile(path, []byte(text), 0o600))
		b = must(Open(b.cfg))
		if exchange(b, a); !letsVote(b, a) {
			t.Fatalf("after %.20q: %q", text, b.state().Removed)
		}
	}
	must(0, errors.Join(os.Truncate(path, 0), os.Truncate(filepath.Join(b.dir, spareFile), 0)))
	if _, err := Open(b.cfg); !errors.Is(err, block.Corrupt) || !strings.Contains(err.Error(), "server rm") {
		t.Error(err)
	}
}

func TestClockThatHasGoneBack(t *testing.T) {
	m, other, _ := offlineServers(t)
	good, theirs := m.ownCertificate(), other.hello()
	client := enroll.Identity{Role: enroll.RoleAttach, ID: "client", Renew: time.Now()}
	synctest.Test(t, func(t *testing.T) { // it is the year 2000 here
		if must(0, m.writeProfile()); !m.ownCertificate().Equal(good) {
			t.Error("the certificate was replaced")
		}
		must(0, m.save(func(s *savedState) error { s.Self.Addr = "127.0.0.2:7440"; return nil }))
		must(0, m.writeProfile())
		if c := m.ownCertificate(); c.Equal(good) || c.NotAfter.Before(good.NotAfter) {
			t.Errorf("the certificate for a new address expires at %v", c.NotAfter)
		}
		_, err := m.profileFor(client, enroll.ClientRequest{Key: good.RawSubjectPublicKeyInfo})
		if !errors.Is(err, block.Unavailable) {
			t.Errorf("a client's renewal: %v", err)
		}
		var v serverView
		if v.heard.noteTime(theirs, nil); len(v.causes()) != 1 {
			t.Error("health does not name the clock")
		}
	})
}
