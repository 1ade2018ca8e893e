package locate

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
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

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// fakeCluster has the membership ports and the profiles of its servers, and nothing else.
type fakeCluster struct {
	t       *testing.T
	id      block.ClusterID
	issuer  *certs.Issuer
	servers []fakeServer

	mu     sync.Mutex
	roster enroll.Roster
	// renew and expires go into the next client's certificate.
	renew, expires time.Time
	claims         []string
	refusal        error
}

type fakeServer struct {
	enroll.Server
	data string
	stop func() error
}

func (s fakeServer) profile() string { return filepath.Join(s.data, enroll.MemberDir) }

func newCluster(t *testing.T, id byte, servers int) *fakeCluster {
	later := time.Now().AddDate(1, 0, 0)
	c := &fakeCluster{t: t, id: block.ClusterID{id}, renew: later, expires: later}
	text, err := certs.NewAuthority("test")
	check(t, err)
	c.issuer, err = certs.ParseIssuer(text)
	check(t, err)
	for range servers {
		c.add()
	}
	return c
}

func (c *fakeCluster) add() {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(c.t, err)
	n := uint32(len(c.servers) + 1)
	s := fakeServer{data: c.t.TempDir(),
		Server: enroll.Server{Number: n, ID: fmt.Sprint("s", n), Addr: enroll.Address(l.Addr().String())}}
	key, keyText, err := certs.NewKey()
	check(c.t, err)
	text, err := c.issuer.Issue(certs.Subject{Name: s.ID, Hosts: []string{"127.0.0.1"}, Key: key.Public(),
		URI: enroll.Identity{Role: enroll.RoleServer, ID: s.ID, Number: n}.URI(), Expires: c.expires})
	check(c.t, err)
	files := enroll.ProfileFiles(s.profile())
	check(c.t, os.Mkdir(s.profile(), 0o700))
	check(c.t, os.WriteFile(files.Cert, append(text, keyText...), 0o600))
	check(c.t, os.WriteFile(files.CA, c.issuer.PEM(), 0o600))
	opened, err := files.Open("test", tls.VersionTLS13)
	check(c.t, err)
	config := opened.Config().Clone()
	config.ClientAuth = tls.VerifyClientCertIfGiven
	server := &http.Server{Handler: enroll.Handler(c.prove, c.respond),
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo)}
	go server.Serve(tls.NewListener(l, config))
	s.stop = server.Close
	c.t.Cleanup(func() { s.stop() })
	c.servers = append(c.servers, s)
	c.change(func() { c.roster.Servers, c.roster.Next = append(c.roster.Servers, s.Server), n+1 })
}

// removeFirst removes a server, which goes on running and does not hear of it.
func (c *fakeCluster) removeFirst() { c.change(func() { c.roster.Servers = c.roster.Servers[1:] }) }

func (c *fakeCluster) change(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
	c.roster.Version++
	for _, s := range c.servers {
		if c.roster.Find(s.ID) != nil {
			check(c.t, enroll.Profile{Cluster: c.id, Roster: c.roster, Self: s.ID}.Save(s.profile()))
		}
	}
}

func (c *fakeCluster) prove(r *http.Request) (enrolling bool, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.URL.Path == enroll.PathEnroll {
		return true, nil
	}
	return false, c.roster.AdmitsPeer(*r.TLS)
}

func (c *fakeCluster) respond(_ context.Context, enrolling bool,
	q enroll.ClientRequest) (enroll.ClientResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a := enroll.ClientResponse{Cluster: c.id, Roster: c.roster, Authorities: string(c.issuer.PEM())}
	if enrolling {
		c.claims = append(c.claims, q.Claim)
	}
	if q.Key == nil || c.refusal != nil {
		return a, c.refusal
	}
	key, err := x509.ParsePKIXPublicKey(q.Key)
	if err != nil {
		return a, err
	}
	text, err := c.issuer.Issue(certs.Subject{Name: "client", Key: key, Expires: c.expires,
		URI: enroll.Identity{Role: enroll.RoleAttach, ID: "c", Renew: c.renew}.URI()})
	a.Certificate = string(text)
	return a, err
}

func (c *fakeCluster) token() enroll.Token {
	return enroll.NewToken(enroll.RoleAttach, c.servers[0].Addr, c.issuer.Certificate())
}

// at returns one port of each of the servers with these indexes.
func (c *fakeCluster) at(port enroll.Port, indexes ...int) (out []string) {
	for _, i := range indexes {
		out = append(out, c.servers[i].Addr.At(port))
	}
	return out
}

// fakeAPI is the admin API of a server on this machine. Tests change it only between calls.
type fakeAPI struct {
	api.UnimplementedServersServer
	api.UnimplementedAdminServer
	profile  string
	volumes  []*api.Volume
	gateways []*api.Gateway
}

func (f *fakeAPI) ListServers(context.Context, *api.ListServersRequest) (*api.ListServersResponse, error) {
	return &api.ListServersResponse{Profile: f.profile}, nil
}

func (f *fakeAPI) Status(context.Context, *api.StatusRequest) (*api.StatusResponse, error) {
	return &api.StatusResponse{Volumes: f.volumes}, nil
}

func (f *fakeAPI) ListGateways(context.Context, *api.ListGatewaysRequest) (*api.ListGatewaysResponse, error) {
	return &api.ListGatewaysResponse{Gateways: f.gateways}, nil
}

func (f *fakeAPI) serve(t *testing.T, options ...grpc.ServerOption) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	server := grpc.NewServer(options...)
	api.RegisterServersServer(server, f)
	api.RegisterAdminServer(server, f)
	go server.Serve(l)
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

// emptyMachine has no server and no profile.
func emptyMachine(t *testing.T) Search {
	return Search{Clients: []string{filepath.Join(t.TempDir(), "firn", "cluster")},
		LocalAPI: accepttest.Refusing(t), LocalNBD: accepttest.Refusing(t)}
}

func join(t *testing.T, s Search, c *fakeCluster) {
	t.Helper()
	_, err := s.Join(t.Context(), c.token())
	check(t, err)
}

func find(t *testing.T, s Search) Cluster {
	t.Helper()
	c, err := s.Find(t.Context(), 0, progress.Discard)
	check(t, err)
	return c
}

func sameSet(t *testing.T, got []string, want ...string) {
	t.Helper()
	if !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))) {
		t.Errorf("addresses %v, want %v", got, want)
	}
}
