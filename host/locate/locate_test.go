package locate

import (
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/internal/accept/accepttest"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/internal/enroll"
	"firn.io/firn/internal/progress"
)

func TestJoinIsRepeatableAndStaysWithOneCluster(t *testing.T) {
	c, other, s := newCluster(t, 1, 1), newCluster(t, 2, 1), emptyMachine(t)
	c.change(func() { c.refusal = block.Errorf(block.Unavailable, "the answer is lost") })
	if _, err := s.Join(t.Context(), c.token()); err == nil || Described(find(t, s)) {
		t.Fatalf("enrolled without an answer: %v", err)
	}
	c.change(func() { c.refusal = nil })
	join(t, s, c)
	if c.claims[0] == "" || c.claims[0] != c.claims[1] {
		t.Errorf("claims %q", c.claims)
	}
	if _, err := s.Join(t.Context(), other.token()); !errors.Is(err, block.Exists) || len(other.claims) > 0 {
		t.Errorf("another cluster: %v", err)
	}
	if s.MayServe(other.token()) == nil || s.MayServe(c.token()) != nil {
		t.Error("a client may become a server of its own cluster only")
	}
	if was, err := enroll.Leave(t.Context(), c.servers[0].profile()); was || err != nil {
		t.Errorf("a server's profile was deleted: %v", err)
	}
	if was, err := enroll.Leave(t.Context(), s.Enrolment()); !was || err != nil || exists(s.Clients[0]) {
		t.Fatalf("leaving: %v, %v", was, err)
	}
	join(t, s, other)
}

func TestEnrolmentHidesOnlyAnEmptyServer(t *testing.T) {
	c, s, local := newCluster(t, 1, 2), emptyMachine(t), &fakeAPI{volumes: []*api.Volume{{Name: "db"}}}
	s.LocalAPI = local.serve(t)
	if _, err := s.Join(t.Context(), c.token()); !errors.Is(err, block.Exists) {
		t.Errorf("a server with volumes: %v", err)
	}
	local.volumes = nil
	join(t, s, c)
	sameSet(t, find(t, s).APIs(), c.at(enroll.PortAPI, 0, 1)...)
	s.APIs = c.at(enroll.PortAPI, 1)
	sameSet(t, find(t, s).APIs(), s.APIs...)
	if s.APIs = []string{s.LocalAPI}; find(t, s) != nil {
		t.Error("the profile overrules --api")
	}
	if s.APIs, s.Profile = nil, None; find(t, s) != nil {
		t.Error("the search cannot be turned off")
	}
}

func TestClientFollowsTheRoster(t *testing.T) {
	c, s := newCluster(t, 1, 1), emptyMachine(t)
	join(t, s, c)
	running := find(t, s)
	c.add()
	c.add()
	find(t, s)
	sameSet(t, running.Gateways(), c.at(enroll.PortNBD, 0, 1, 2)...)
	before := c.roster
	c.removeFirst()
	c.change(func() { c.roster.Era++ })
	c.servers[1].stop()
	find(t, s)
	c.change(func() { c.roster, c.roster.Version = before, 1000 }) // as the side that was given up has it
	if got := find(t, s).APIs(); len(got) != 2 || got[0] != c.at(enroll.PortAPI, 2)[0] {
		t.Errorf("with one server removed and one down: %v", got)
	}
	removed := string(c.servers[0].Addr)
	if _, err := tls.Dial("tcp", removed, running.GatewayTLS(removed)); !errors.Is(err, block.Denied) {
		t.Errorf("a removed server: %v", err)
	}
	if _, err := s.Join(t.Context(), c.token()); !errors.Is(err, block.Denied) {
		t.Errorf("its invitation: %v", err)
	}
}

func TestRenewal(t *testing.T) {
	c, s := newCluster(t, 1, 1), emptyMachine(t)
	later, earlier := c.renew, time.Unix(1, 0)
	c.change(func() { c.renew = earlier })
	join(t, s, c)
	running, err := enroll.Hold(s.Enrolment())
	check(t, err)
	old := running.Certificate()
	c.change(func() { c.renew = later })
	var commands sync.WaitGroup
	for range 8 {
		commands.Go(func() {
			if _, err := s.find(t.Context(), func(warning string) { t.Error(warning) }); err != nil {
				t.Error(err)
			}
		})
	}
	commands.Wait()
	renewed := running.Certificate()
	if find(t, s); renewed.Equal(old) || !renewed.Equal(running.Certificate()) {
		t.Error("the certificate was not renewed exactly when it was due")
	}
	key, keyText, err := certs.NewKey()
	check(t, err)
	text, err := c.issuer.Issue(certs.Subject{Name: "client", Key: key.Public(), Expires: earlier, URI: old.URIs[0]})
	check(t, err)
	check(t, os.WriteFile(enroll.ProfileFiles(s.Enrolment()).Cert, append(text, keyText...), 0o600))
	if _, err := s.Find(t.Context(), 0, progress.Discard); !errors.Is(err, enroll.ErrExpired) {
		t.Errorf("an expired certificate: %v", err)
	}
}

func TestServerWithAWrongClockReplacesNoCertificate(t *testing.T) {
	c, s := newCluster(t, 1, 1), emptyMachine(t)
	due, earlier := time.Unix(2, 0), time.Unix(1, 0)
	c.change(func() { c.renew = due })
	join(t, s, c)
	running, err := enroll.Hold(s.Enrolment())
	check(t, err)
	good := running.Certificate()
	for _, wrong := range []func(){func() { c.renew = earlier }, func() { c.renew, c.expires = due, earlier }} {
		if c.change(wrong); running.Refresh(t.Context()) == nil {
			t.Error("the renewal succeeds")
		}
	}
	if _, err := s.Join(t.Context(), c.token()); err == nil {
		t.Error("the join succeeds")
	}
	if next, err := enroll.Hold(s.Enrolment()); err != nil || !next.Certificate().Equal(good) {
		t.Errorf("the certificate was replaced: %v", err)
	}
}

func TestRunningServerOverrulesAStaleProfile(t *testing.T) {
	stale, own, s, local := newCluster(t, 1, 2), newCluster(t, 2, 1), emptyMachine(t), &fakeAPI{}
	s.Data = stale.servers[0].data
	sameSet(t, find(t, s).APIs(), stale.at(enroll.PortAPI, 0, 1)...)
	s.LocalAPI = local.serve(t)
	for _, local.profile = range []string{"", filepath.Join(t.TempDir(), "unreadable")} {
		sameSet(t, find(t, s).APIs(), s.LocalAPI)
	}
	local.profile = own.servers[0].profile()
	found := find(t, s)
	sameSet(t, found.APIs()[1:], own.at(enroll.PortAPI, 0)...)
	if found.APIs()[0] != s.LocalAPI || found.APITLS(s.LocalAPI) != nil || found.APITLS(found.APIs()[1]) == nil {
		t.Errorf("the plain API must come first: %v", found.APIs())
	}
}

func TestDeviceOutlastsItsServer(t *testing.T) {
	c, s, local, runDir := newCluster(t, 1, 1), emptyMachine(t), &fakeAPI{}, t.TempDir()
	s.LocalAPI = local.serve(t)
	found := find(t, s)
	sameSet(t, found.Gateways(), s.LocalNBD)
	local.profile = c.servers[0].profile()
	check(t, found.update(t.Context(), runDir))
	c.add()
	sameSet(t, found.Gateways(), append(c.at(enroll.PortNBD, 0, 1), s.LocalNBD)...)
	if found.GatewayTLS(s.LocalNBD) != nil {
		t.Error("TLS on loopback")
	}
	c.removeFirst()
	c.add()
	check(t, found.update(t.Context(), runDir))
	sameSet(t, found.Gateways(), c.at(enroll.PortNBD, 1, 2)...)
	sameSet(t, find(t, s.Again(found.Path())).Gateways(), c.at(enroll.PortNBD, 1, 2)...)
}

func TestSeparateGateway(t *testing.T) {
	files, s := enroll.ProfileFiles(newCluster(t, 1, 1).servers[0].profile()), emptyMachine(t)
	opened, err := files.Open("test", tls.VersionTLS13)
	check(t, err)
	other := &api.Gateway{ApiAddr: accepttest.Refusing(t), NbdAddr: accepttest.Refusing(t)}
	gateway := &fakeAPI{gateways: []*api.Gateway{other}}
	addr := gateway.serve(t, grpc.Creds(opened.Creds()))
	s.GatewayFile = filepath.Join(t.TempDir(), "gateway.yaml")
	check(t, os.WriteFile(s.GatewayFile, fmt.Appendf(nil, "id: gw1\napi: %s\ntls-cert: %s\ntls-key: %s\ntls-ca: %s\n",
		strings.TrimPrefix(addr, "127.0.0.1"), files.Cert, files.Key, files.CA), 0o600))
	found := find(t, s)
	check(t, found.update(t.Context(), ""))
	sameSet(t, found.Gateways(), s.LocalNBD, other.NbdAddr)
	gateway.gateways = nil
	check(t, found.update(t.Context(), ""))
	sameSet(t, found.APIs(), addr)
	s.LocalAPI = new(fakeAPI).serve(t)
	sameSet(t, find(t, s).APIs(), s.LocalAPI)
}

func TestClientBecomesAServerAndLeaves(t *testing.T) {
	c, s := newCluster(t, 1, 2), emptyMachine(t)
	join(t, s, c)
	own := c.servers[0]
	if s.Data = own.data; s.Enrolment() != "" || find(t, s).Path() != own.profile() {
		t.Error("a member is taken for a client")
	}
	c.removeFirst()
	check(t, os.RemoveAll(own.profile()))
	check(t, os.Rename(s.Clients[0], own.profile()))
	sameSet(t, find(t, s).APIs(), c.at(enroll.PortAPI, 1)...)
	s.LocalAPI = (&fakeAPI{profile: own.profile()}).serve(t) // the server has not stopped yet
	sameSet(t, find(t, s).APIs(), c.at(enroll.PortAPI, 1)...)
	sameSet(t, find(t, s).Gateways(), c.at(enroll.PortNBD, 1)...)
}
